"""A copy of the worker's process that forks pool processes, so that they need not import anything.

The worker itself cannot fork safely once it runs: it has an event loop, threads and connections to
the nodes. So it forks this server once, after it has loaded the application and before any of those
exist. The server has a single thread, runs no application code and only forks and reaps.

For each new process the worker sends two sockets. The process speaks the pool's protocol on the
first. On the second the process reports its id, and the server later reports its exit code.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import selectors
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

logger = logging.getLogger("quorate.worker")

PROCESS_REPORT = struct.Struct("!ii")  # a process id and 0, or 0 and an exit code
# A service manager sends these to every process. The server ends when the worker has ended.
IGNORED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class ForkedProcess:
    """The worker's handle on a pool process that the fork server has forked."""

    def __init__(self, reports: socket.socket) -> None:
        self.pid = 0
        self.returncode: int | None = None  # stays None if the server ends before the process
        self._reports = reports

    async def read_report(self) -> None:
        """Reads the next report about the process, which sets `pid` or `returncode`. Returns
        without one if the socket is closed."""
        loop, data = asyncio.get_running_loop(), b""
        while len(data) < PROCESS_REPORT.size:
            if not (part := await loop.sock_recv(self._reports, PROCESS_REPORT.size - len(data))):
                return
            data += part
        pid, code = PROCESS_REPORT.unpack(data)
        if pid:
            self.pid = pid
        else:
            self.returncode = code

    async def wait(self) -> None:
        """Returns when the process has ended. Call it once."""
        with self._reports:
            await self.read_report()


class ForkServer:
    """The worker's handle on the server. Create it on the main thread, outside of any event loop.

    Each forked process calls `serve` with its socket, and ends when that returns."""

    def __init__(self, serve: Callable[[socket.socket], None]) -> None:
        self._requests, server_end = socket.socketpair()
        self._is_lost = False
        _flush()  # or every process would write the buffered text again
        self.pid = os.fork()
        if not self.pid:
            self._requests.close()
            _exit_after(lambda: _Server(server_end, serve).run())
        server_end.close()
        self._requests.setblocking(False)

    async def fork(self, link: socket.socket) -> ForkedProcess | None:
        """Forks a process that serves `link` and leads its own session. Returns None if the server
        cannot; the caller then starts a new interpreter."""
        if self._is_lost:
            return None
        worker_end, server_end = socket.socketpair()
        worker_end.setblocking(False)
        process = ForkedProcess(worker_end)
        try:
            with server_end:
                socket.send_fds(self._requests, [b"f"], [link.fileno(), server_end.fileno()])
            await process.read_report()
        except ConnectionError:
            self._is_lost = True
            logger.warning(
                "the process that forks pool processes has ended. Until this worker is restarted, "
                "each new process imports the application again, which is slower"
            )
        except BlockingIOError:  # the server has not yet read hundreds of earlier requests
            pass
        finally:
            if not process.pid:
                worker_end.close()
        return process if process.pid else None


class _Server:
    def __init__(self, requests: socket.socket, serve: Callable[[socket.socket], None]) -> None:
        self._requests = requests
        self._serve = serve
        self._reports: dict[int, socket.socket] = {}  # by process id
        self._selector = selectors.PollSelector()  # unlike epoll, it shares nothing with a child
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._handlers = {
            number: signal.getsignal(number) for number in (*IGNORED_SIGNALS, signal.SIGCHLD)
        }

    def run(self) -> None:
        """Forks and reaps processes until the worker has ended."""
        os.setsid()
        devnull = os.open(os.devnull, os.O_RDONLY)
        if devnull != 0:
            os.dup2(devnull, 0)
            os.close(devnull)
        atexit._clear()  # the worker runs the exit handlers that the application has registered
        for number in IGNORED_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        self._wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        self._selector.register(self._requests, selectors.EVENT_READ)
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ)
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is self._wakeup_reader:
                    self._wakeup_reader.recv(4096)
                    self._reap()
                    continue
                request, descriptors, _, _ = socket.recv_fds(self._requests, 1, 2)
                if not request:
                    return
                self._fork(*(socket.socket(fileno=each) for each in descriptors))

    def _fork(self, link: socket.socket, reports: socket.socket) -> None:
        with link:
            try:
                pid = os.fork()
            except OSError:  # the worker sees the closed socket, and tries to start one itself
                reports.close()
                return
            if not pid:
                _exit_after(lambda: self._become_pool_process(link, reports))
        self._reports[pid] = reports

    def _become_pool_process(self, link: socket.socket, reports: socket.socket) -> None:
        os.setsid()  # before the worker learns the id, by which it kills the whole group
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)
        for each in (
            self._requests,
            self._wakeup_reader,
            self._wakeup_writer,
            *self._reports.values(),
        ):
            each.close()
        link.set_inheritable(False)
        with suppress(ConnectionError):  # the worker has ended, or no longer needs this process
            with reports:
                reports.sendall(PROCESS_REPORT.pack(os.getpid(), 0))
            self._serve(link)
        atexit._run_exitfuncs()  # those that were registered in this process

    def _reap(self) -> None:
        while self._reports:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            with self._reports.pop(pid) as reports, suppress(OSError):
                reports.sendall(PROCESS_REPORT.pack(0, os.waitstatus_to_exitcode(status)))


def _exit_after(work: Callable[[], None]) -> NoReturn:
    """Runs `work` and exits, because a forked process must never return into its parent's code."""
    code = 1
    try:
        work()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        _flush()
        os._exit(code)


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the application may have closed or replaced the stream
            stream.flush()
