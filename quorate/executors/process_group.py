"""Runs a program in its own session, and kills its whole process group at the end.

asyncio's subprocess is unsuitable. Its `wait` returns only when every copy of the pipes is closed,
so a background child would keep a finished command running. It also reaps the leader early, after
which a signal to the group could hit a reused id.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

TERM_SECONDS = 2.0  # between SIGTERM and SIGKILL
POLL_SECONDS = 0.02  # No event reports that a group is empty.
DRAIN_SECONDS = 1.0  # for output that is still in the pipes after the group is gone
READ_BYTES = 64 * 1024

Sink = Callable[[bytes], None]


class ProcessGroup:
    """A running program and its children. Call `spawn`, optionally `exited`, then `end` and
    `close`."""

    def __init__(self, process: subprocess.Popen[bytes], sinks: Sequence[Sink]) -> None:
        self._process = process
        self.cpu_us = 0  # of the program and its reaped children, once it has ended
        self.most_kib = 0  # the peak memory of any of them
        self.group = process.pid  # the leader of a new session leads its group
        loop = asyncio.get_running_loop()
        self._exit = loop.create_task(self._wait_exit())
        pipes = (process.stdout, process.stderr)
        self._pumps = [
            loop.create_task(_pump(pipe.fileno(), sink))
            for pipe, sink in zip(pipes, sinks, strict=True)
            if pipe is not None
        ]

    @classmethod
    def spawn(
        cls,
        argv: Sequence[str],
        *,
        env: Mapping[str, str],
        cwd: str | None,
        stdin: str | None,
        sinks: tuple[Sink, Sink],
        folder: str | None = None,
    ) -> ProcessGroup:
        """Starts `argv`, with stdout and stderr going to `sinks`. Raises OSError or ValueError.

        The input is a temporary file in `folder`, so a program that does not read it cannot block
        the worker.
        """
        with tempfile.TemporaryFile(dir=folder) as source:
            if stdin is not None:
                source.write(stdin.encode())
                source.seek(0)
            process = subprocess.Popen(
                list(argv),
                stdin=source if stdin is not None else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=cwd,
                env=dict(env),
                start_new_session=True,
            )
        return cls(process, sinks)

    async def _wait_exit(self) -> None:
        """Returns when the leader has exited; it is left unreaped, so its id stays ours."""
        try:
            descriptor = os.pidfd_open(self._process.pid)
        except (AttributeError, OSError):  # no Linux, or an old one
            while not self._has_exited():  # noqa: ASYNC110 - no event to wait for
                await asyncio.sleep(POLL_SECONDS)
            return
        loop = asyncio.get_running_loop()
        gone = asyncio.Event()
        loop.add_reader(descriptor, gone.set)
        try:
            await gone.wait()
        finally:
            loop.remove_reader(descriptor)
            os.close(descriptor)

    def _has_exited(self) -> bool:
        options = os.WEXITED | os.WNOHANG | os.WNOWAIT
        try:
            return os.waitid(os.P_PID, self._process.pid, options) is not None
        except ChildProcessError:  # see `_reap`
            return True

    async def exited(self) -> None:
        """Returns when the program has ended; others of its group may still run."""
        await asyncio.shield(self._exit)

    def _reap(self) -> int | None:
        """Reaps the program and returns its exit code. `Popen.wait` would return 0 if it is already
        reaped."""
        try:
            _, status, used = os.wait4(self._process.pid, 0)
        except ChildProcessError:
            self._process.returncode = 0  # so that Popen does not wait for it
            return None
        self.cpu_us = round((used.ru_utime + used.ru_stime) * 1e6)
        self.most_kib = used.ru_maxrss
        self._process.returncode = os.waitstatus_to_exitcode(status)
        return self._process.returncode

    async def end(self) -> int | None:
        """Ends every process of the group with SIGTERM, and with SIGKILL after TERM_SECONDS.

        Returns the program's exit code, or None if other code has reaped it or ignores SIGCHLD.
        Processes that have started their own session are no longer in the group.
        """
        loop = asyncio.get_running_loop()
        kill_at = loop.time() + TERM_SECONDS
        signal_group(self.group, signal.SIGTERM)
        await asyncio.wait((self._exit,), timeout=TERM_SECONDS)
        if self._exit.done():
            exit_code = self._reap()
            await self._wait_empty(kill_at)
            signal_group(self.group, signal.SIGKILL)
            return exit_code
        signal_group(self.group, signal.SIGKILL)
        await self._exit
        return self._reap()

    async def _wait_empty(self, until: float) -> None:
        """Returns when the group has no process left, at the latest at `until`."""
        loop = asyncio.get_running_loop()
        while loop.time() < until and signal_group(self.group, 0):  # noqa: ASYNC110 - no event
            await asyncio.sleep(POLL_SECONDS)

    async def close(self) -> None:
        """Drains and closes the pipes. The wait is limited, as an escaped child may hold them
        open."""
        _, stuck = await asyncio.wait(self._pumps, timeout=DRAIN_SECONDS)
        for pump in stuck:
            pump.cancel()
        await asyncio.gather(*stuck, return_exceptions=True)
        for pipe in (self._process.stdout, self._process.stderr):
            if pipe is not None:
                with suppress(OSError):
                    pipe.close()


async def _pump(descriptor: int, sink: Sink) -> None:
    """Passes the data from a pipe to `sink` until the last writer has closed it."""
    loop = asyncio.get_running_loop()
    os.set_blocking(descriptor, False)
    readable = asyncio.Event()
    loop.add_reader(descriptor, readable.set)
    try:
        while True:
            await readable.wait()
            readable.clear()
            with suppress(BlockingIOError):
                chunk = os.read(descriptor, READ_BYTES)
                if not chunk:
                    return
                sink(chunk)
    finally:
        loop.remove_reader(descriptor)


def signal_group(group: int, number: int) -> bool:
    """Signals a process group. Returns False if the group has no process left."""
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:  # a member changed its user; nothing more can be done about it
        return True
    return True
