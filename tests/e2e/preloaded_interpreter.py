"""The server of `forked_programs.py`: it imports everything once, and forks for each request.

Its standard input is a socket. A request carries a command line and the open files of the new
process, and the response is the id of that process. Its arguments name further modules to import.
"""

import atexit
import fcntl
import json
import os
import runpy
import socket
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from types import ModuleType

from chaos.live.power.fork_server import preload
from tests.e2e.fork_client import Forks

# Commands, workers and nodes import these on first use.
PACKAGES = ("cluster.actors", "quorate.cli", "quorate.executors")

type Program = tuple[list[str], str, dict[str, str]]


def serve() -> Program:
    """Returns only in a fork, with its command line, working directory and environment."""
    client = socket.socket(fileno=0)
    client.send(b"ready")
    while True:
        request, files, _, _ = socket.recv_fds(client, 1 << 18, 64)
        if not request:
            os._exit(0)
        argv, cwd, env, numbers, new_session, new_group = json.loads(request)
        is_orphan, announce = os.pipe()
        if os.fork() == 0:
            if os.fork() != 0:
                os._exit(0)
            os.read(is_orphan, 1)
            if new_session:
                os.setsid()
            elif new_group:
                os.setpgid(0, 0)
            client.send(b"%d" % os.getpid())
            client.detach()
            keep_only(dict(zip(numbers, files, strict=True)))
            return argv, cwd, env
        os.wait()
        os.write(announce, b".")
        for file in (*files, is_orphan, announce):
            os.close(file)


def keep_only(files: dict[int, int]) -> None:
    """Gives each file descriptor the number that is its key, and closes all others."""
    above = max(*files, *files.values()) + 1
    copies = {number: fcntl.fcntl(file, fcntl.F_DUPFD, above) for number, file in files.items()}
    os.closerange(0, above)
    for number, copy in copies.items():
        os.dup2(copy, number)
    os.closerange(above, 65_536)


def starts_many_children(argv: list[str]) -> bool:
    match argv[1:]:
        case ["-m", "quorate", "dev" | "drill", *_] | ["-m", "chaos.live.tables", *_]:
            return True
    return False


def is_short_command(argv: list[str]) -> bool:
    return argv[1:3] == ["-m", "quorate"] and {"dev", "worker"}.isdisjoint(argv)


@contextmanager
def without_finalization() -> Iterator[None]:
    """Exits without freeing the preloaded modules, which would cost more than most commands."""
    try:
        yield
    except SystemExit as end:
        if isinstance(end.code, int) and threading.active_count() == 1:
            atexit._run_exitfuncs()
            with suppress(OSError, ValueError):  # The usual exit deals with a broken stream.
                sys.stdout.flush()
                sys.stderr.flush()
                os._exit(end.code)
        raise


def run_with_own_server(program: Program) -> None:
    """Runs a program whose children are forks too. A process can adopt only its descendants, so the
    program needs a server that is its own child."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        ours.close()
        nowhere = os.open(os.devnull, os.O_WRONLY)
        keep_only({0: theirs.detach(), 1: nowhere, 2: nowhere})
        start(serve())
        return
    theirs.close()
    assert ours.recv(32) == b"ready"
    with ours, Forks(ours).replace_new_interpreters():
        run(*program)


def start(program: Program) -> None:
    argv, _, _ = program
    if starts_many_children(argv):
        run_with_own_server(program)
        return
    with without_finalization() if is_short_command(argv) else nullcontext():
        run(*program)


def run(argv: list[str], cwd: str, env: dict[str, str]) -> None:
    """Does what a new interpreter does with this command line."""
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    tempfile.tempdir = None
    for number, (name, mode) in enumerate((("stdin", "r"), ("stdout", "w"), ("stderr", "w"))):
        buffering = 1 if name == "stderr" or env.get("PYTHONUNBUFFERED") else -1
        errors = getattr(sys, name).errors
        stream = os.fdopen(number, mode, buffering, errors=errors, closefd=False)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    sys.path[:0] = [str(Path(cwd, each)) for each in env.get("PYTHONPATH", "").split(":") if each]
    sys.orig_argv = argv
    match argv[1:]:
        case ["-c", code, *arguments]:
            sys.argv = ["-c", *arguments]
            sys.path.insert(0, "")
            sys.modules["__main__"] = main = ModuleType("__main__")
            exec(code, vars(main))
        case ["-m", module, *arguments]:
            sys.argv = [module, *arguments]
            sys.path.insert(0, cwd)
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-P", script, *arguments] | [script, *arguments]:
            sys.argv = [script, *arguments]
            if argv[1] != "-P":
                sys.path.insert(0, str(Path(script).resolve().parent))
            runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    preload(sys.argv[1:], PACKAGES)
    del sys.modules["cluster.main"]  # Otherwise runpy warns when it runs this module.
    start(serve())
