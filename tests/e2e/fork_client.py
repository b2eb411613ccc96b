"""Asks a server of `preloaded_interpreter.py` for forks, on behalf of `subprocess`."""

import _posixsubprocess
import ctypes
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from chaos.live.power.fork_server import PR_SET_CHILD_SUBREAPER
from chaos.live.processes import NODE, ROOT

PROGRAMS = ROOT / "chaos" / "live" / "programs"
NODES = (str(NODE), *map(str, PROGRAMS.glob("*_node.py")))


def startup_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that take effect only when an interpreter starts."""
    read_on_import = ("QUORATE_SECRET_MARKER", "QUORATE_DEV_MARK")
    prefixes = ("PYTHON", "LD_", "LC_", "LANG", "TZ", "SSL_", *read_on_import)
    names = env.keys() - {"PYTHONPATH", "PYTHONUNBUFFERED"}  # A fork applies these two.
    return {name: env[name] for name in names if env[name] and name.startswith(prefixes)}


class Forks:
    def __init__(self, server: socket.socket) -> None:
        self._server = server
        self._lock = threading.Lock()
        self._variables = startup_variables(os.environ)
        self._prctl = ctypes.CDLL(None).prctl

    def _can_fork(self, argv: list[str], cwd: str, env: Mapping[str, str]) -> bool:
        match argv:
            case _ if "gevent" in argv:  # It must patch the standard library before other imports.
                return False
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
        if preexec_fn or user is not None or group > 0 or not self._can_fork(argv, cwd, env):
            return _posixsubprocess.fork_exec(*arguments)
        if argv[1] in NODES:
            argv.insert(1, str(PROGRAMS / "quick_elections.py"))
        files = {n: n if file < 0 else file for n, file in enumerate((stdin, stdout, stderr))}
        files |= {file: file for file in kept if file != error_pipe}
        request = json.dumps([argv, cwd, env, [*files], new_session, group == 0]).encode()
        with self._lock:
            # The server makes the fork an orphan, which its nearest subreaper adopts.
            self._prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._server, [request], [*files.values()])
                return int(self._server.recv(32))
            finally:
                self._prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)

    def replace_new_interpreters(self) -> AbstractContextManager[object]:
        return patch.multiple(subprocess, _fork_exec=self.fork_exec, _USE_POSIX_SPAWN=False)
