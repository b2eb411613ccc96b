"""Starts Python programs as forks of a server that has imported Quorate.

Imports are most of the cost of a short-lived process. In a module that uses the fixture `forked`,
`subprocess` and `asyncio` start `sys.executable` as a fork, whether the test or the code under test
asks for it. Such a fork is a real child of the test's process, so pipes, signals and exit codes
work as usual. Its own children start as new interpreters. So does a program that needs other
interpreter options or another release of Quorate.

A fork has the server's modules, hash seed and entries in /proc. Do not use the fixture to test what
a program imports, or a variable that it reads during its imports.

Forks of `node.py` skip the long wait for their first election; `quick_elections.py` explains how.
"""

import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from chaos.live.power.fork_server import PR_SET_CHILD_SUBREAPER
from chaos.live.processes import NODE, ROOT
from tests.lanes import is_real
from tests.lanes.guard import unguarded

PROGRAMS = ROOT / "chaos" / "live" / "programs"
NODES = (str(NODE), str(PROGRAMS / "faulty_node.py"))


def startup_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that take effect only when an interpreter starts."""
    prefixes = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "SSL_", "QUORATE_SECRET_MARKER")
    names = env.keys() - {"PYTHONPATH", "PYTHONUNBUFFERED"}  # A fork applies these two.
    return {name: env[name] for name in names if env[name] and name.startswith(prefixes)}


class Forks:
    """The client of `preloaded_interpreter.py`."""

    def __init__(self, server: socket.socket) -> None:
        self._server = server
        self._lock = threading.Lock()
        self._variables = startup_variables(os.environ)
        self._fork_exec = subprocess._fork_exec
        self._prctl = ctypes.CDLL(None).prctl

    def _can_fork(self, argv: list[str], cwd: str, env: Mapping[str, str]) -> bool:
        match argv:
            case [sys.executable, "-c" | "-m", *_]:
                first = cwd
            case [sys.executable, "-P", script, *_] | [sys.executable, script, *_] if (
                script.endswith(".py")
            ):
                first = str(Path(script).parent)
            case _:
                return False
        folders = (Path(cwd, each) for each in (first, *env.get("PYTHONPATH", "").split(":")))
        releases = (each for each in folders if (each / "quorate" / "__main__.py").exists())
        return next(releases, ROOT) == ROOT and startup_variables(env) == self._variables

    def fork_exec(self, *arguments: Any) -> int:
        """Replaces the function with which `subprocess.Popen` creates a process."""
        words, _, _, kept, folder, variables, stdin, _, _, stdout, _, stderr = arguments[:12]
        _, error_pipe, _, new_session, group, _, _, user, _, preexec_fn = arguments[12:22]
        argv, cwd = [*map(os.fsdecode, words)], str(Path(folder or "").absolute())
        env = dict(os.environ)
        if variables is not None:
            env = dict(os.fsdecode(each).split("=", 1) for each in variables)
        if preexec_fn or user is not None or group >= 0 or not self._can_fork(argv, cwd, env):
            return self._fork_exec(*arguments)
        if argv[1] in NODES:
            argv.insert(1, str(PROGRAMS / "quick_elections.py"))
        files = {n: n if file < 0 else file for n, file in enumerate((stdin, stdout, stderr))}
        files |= {file: file for file in kept if file != error_pipe}
        request = json.dumps([argv, cwd, env, [*files], new_session]).encode()
        with self._lock:
            # The server makes the fork an orphan, which its nearest subreaper adopts.
            self._prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._server, [request], [*files.values()])
                return int(self._server.recv(32))
            finally:
                self._prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


SERVER = pytest.StashKey[Forks]()


def start_server(config: pytest.Config) -> Forks:
    """Starts a server that lasts until pytest exits, and waits for its imports."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    argv = [sys.executable, "-m", "tests.e2e.preloaded_interpreter"]
    with theirs:
        server = subprocess.Popen(argv, stdin=theirs, cwd=ROOT, env=os.environ | {"PYTHONPATH": ""})
    config.add_cleanup(server.wait)
    config.add_cleanup(server.kill)
    config.add_cleanup(ours.close)
    assert ours.recv(32) == b"ready"
    return Forks(ours)


@pytest.fixture(scope="module")
def forked(quick_starts: None, request: pytest.FixtureRequest) -> Iterator[None]:
    """Starts Python programs as forks, until the last test of the module has ended."""
    selected = (item for item in request.session.items if item.path == request.path)
    if sys.platform != "linux" or not any(map(is_real, selected)):
        yield
        return
    stash = request.config.stash
    if SERVER not in stash:
        with unguarded():  # The module's first test may be hermetic.
            stash[SERVER] = start_server(request.config)
    fork_exec = stash[SERVER].fork_exec
    with patch.multiple(subprocess, _fork_exec=fork_exec, _USE_POSIX_SPAWN=False):
        yield
