"""The server of `forked_programs.py`: it imports everything once, and forks for each request.

Its standard input is a socket. A request carries a command line and the open files of the new
process, and the response is the id of that process.
"""

import fcntl
import json
import os
import runpy
import socket
import sys
import tempfile
from pathlib import Path
from types import ModuleType

from chaos.live.power.fork_server import preload


def serve() -> tuple[list[str], str, dict[str, str]]:
    """Returns only in a fork, with its command line, working directory and environment."""
    client = socket.socket(fileno=0)
    client.send(b"ready")
    while True:
        request, files, _, _ = socket.recv_fds(client, 1 << 18, 64)
        if not request:
            sys.exit()
        argv, cwd, env, numbers, new_session = json.loads(request)
        is_orphan, announce = os.pipe()
        if os.fork() == 0:
            if os.fork() != 0:
                os._exit(0)
            os.read(is_orphan, 1)
            if new_session:
                os.setsid()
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
    preload()
    run(*serve())
