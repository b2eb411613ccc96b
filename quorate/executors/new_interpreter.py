"""Starts a pool process without the fork server. `fork_conditions.py` says when that is needed."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack

from ..system.fork_safety import without_forks
from ..utils.new_session import start_in_new_session

PROCESS_PROGRAM = "from quorate.executors.process_child import main; main()"
EXIT_POLL_SECONDS = 0.01


class NewInterpreter:
    """A pool process that is a child of the worker. `link` is the worker's end of its socket."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        with ExitStack() as on_error, without_forks():
            self.link, process_end = socket.socketpair()
            on_error.enter_context(self.link)
            with process_end:
                self._process = start_in_new_session(
                    [sys.executable, "-c", PROCESS_PROGRAM, str(process_end.fileno())],
                    pass_fds=(process_end.fileno(),),
                    stdin=subprocess.DEVNULL,
                    env=environment,
                )
            on_error.pop_all()
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    async def wait(self) -> None:
        """Returns when the process has ended."""
        while self._process.poll() is None:  # noqa: ASYNC110
            await asyncio.sleep(EXIT_POLL_SECONDS)
