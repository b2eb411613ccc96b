"""The worker's handles on the fork server (see `fork_server.py`) and on the processes that it
forks."""

import asyncio
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack, suppress

from ..system.fork_safety import fork_lock, without_forks
from ..system.parent_only_descriptors import PARENT_ONLY_SOCKETS
from ..utils.new_session import start_in_new_session, status_fields
from .fork_conditions import has_start_up_code, inherited_state
from .fork_server import FORK, REPORT, RETIRE
from .new_interpreter import NewInterpreter

logger = logging.getLogger("quorate.worker")

PROGRAM = "from quorate.executors.fork_server import main; main()"
ORPHAN_POLL_SECONDS = 0.02


class ForkedProcess:
    """A pool process that the server has forked. `link` is the worker's end of its socket."""

    def __init__(self, pid: int, link: socket.socket, reports: socket.socket) -> None:
        self.pid = pid
        self.link = link
        self.returncode: int | None = None  # stays None if the server ends before the process
        self._reports = reports

    async def wait(self) -> None:
        """Returns when the process has ended. Call it once."""
        with self._reports:
            with suppress(OSError):  # The server has ended.
                self._reports.shutdown(socket.SHUT_WR)
            self.returncode = await _read_report(self._reports)
        while self.returncode is None and _is_running(self.pid):  # noqa: ASYNC110
            await asyncio.sleep(ORPHAN_POLL_SECONDS)


class ForkServer:
    """Starts the server for the first process, and again after the server has died or the state
    that a child inherits from the worker has changed."""

    def __init__(self) -> None:
        self._server: _ServerProcess | None = None
        self._state: object = None  # the worker's, when the server started
        self._retired: list[_ServerProcess] = []
        self._turn = asyncio.Lock()  # The server gets one request at a time.
        self._is_closed = False

    async def start_process(self, environment: Mapping[str, str]) -> ForkedProcess | NewInterpreter:
        """Returns a new process that leads its own session. A server or interpreter that has to be
        started gets `environment`. Raises OSError."""
        async with self._turn:
            state = inherited_state()
            if state != self._state:
                self._retire_server()
            if self._server is not None:
                with suppress(ChildProcessError):
                    return await self._server.fork()
            if self._is_closed:
                raise ChildProcessError("the worker is shutting down")
            if self._server is not None:
                logger.info("the fork server of the process pool has ended; starting another one")
                self._retire_server()
            if state is None or has_start_up_code(environment):
                return NewInterpreter(environment)
            self._server = _ServerProcess(environment)
            self._state = state
            return await self._server.fork()

    def _retire_server(self) -> None:
        self._retired = [server for server in self._retired if not server.close_if_ended()]
        if self._server is not None:
            self._server.retire()
            self._retired.append(self._server)
            self._server = None

    async def close(self) -> None:
        """Ends the server. End its processes first, so that the server can reap them."""
        self._is_closed = True
        for server in filter(None, [self._server, *self._retired]):
            await server.end()


class _ServerProcess:
    def __init__(self, environment: Mapping[str, str]) -> None:
        with ExitStack() as on_error, without_forks():
            with fork_lock():
                self._requests, server_end = socket.socketpair()
                PARENT_ONLY_SOCKETS.add(self._requests)  # The server ends when this is closed.
            on_error.enter_context(self._requests)
            with server_end:
                self._process = start_in_new_session(
                    [sys.executable, "-c", PROGRAM, str(server_end.fileno())],
                    pass_fds=(server_end.fileno(),),
                    stdin=subprocess.DEVNULL,
                    env=environment,
                )
            on_error.pop_all()

    async def fork(self) -> ForkedProcess:
        """Raises ChildProcessError if the server has ended, or the OSError of a failed fork."""
        with ExitStack() as on_error:
            link, reports = self._request(on_error)
            pid = await _read_report(reports)
            if pid is None:
                raise ChildProcessError(f"the fork server ended with exit code {await self.end()}")
            if pid < 0:
                raise OSError(-pid, os.strerror(-pid))
            on_error.pop_all()
        return ForkedProcess(pid, link, reports)

    def _request(self, on_error: ExitStack) -> tuple[socket.socket, socket.socket]:
        """Sends two new sockets to the server, and returns the worker's ends. If a job's fork
        inherited the other ends, the worker would not notice the exit of the process."""
        with without_forks(), ExitStack() as sent:
            link, process_end = socket.socketpair()
            on_error.enter_context(link)
            sent.enter_context(process_end)
            reports, server_end = socket.socketpair()
            on_error.enter_context(reports)
            sent.enter_context(server_end)
            if self._requests.fileno() >= 0:
                with suppress(ConnectionError):  # The missing report shows the server's end.
                    descriptors = [process_end.fileno(), server_end.fileno()]
                    socket.send_fds(self._requests, [FORK], descriptors)
        reports.setblocking(False)
        return link, reports

    def retire(self) -> None:
        """Tells the server to fork no more. It still reports the exit codes of its processes."""
        with suppress(OSError):  # The server has ended.
            self._requests.send(RETIRE)

    def close_if_ended(self) -> bool:
        """Returns whether the server has ended, and frees its resources if so."""
        if self._process.poll() is None:
            return False
        self._requests.close()
        return True

    async def end(self) -> int:
        """Kills the server, which has nothing to save, and returns its exit code."""
        with suppress(PermissionError):  # The worker has changed its user. Closing ends it too.
            self._process.kill()
        self._requests.close()
        return await asyncio.to_thread(self._process.wait)


async def _read_report(reports: socket.socket) -> int | None:
    """Returns the next report, or None if the server has ended without one."""
    data = await asyncio.get_running_loop().sock_recv(reports, REPORT.size)
    return int(*REPORT.unpack(data)) if data else None


def _is_running(pid: int) -> bool:
    """Returns whether a process runs that is no child of the worker."""
    with suppress(OSError, IndexError):  # In a container, nothing may reap an orphan.
        return status_fields(pid)[0] != b"Z"
    with suppress(OSError):  # a system without /proc
        os.kill(pid, 0)
        return True
    return False
