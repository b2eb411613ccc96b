"""Starts and stops child processes: the nodes and workers of drills, tests and benchmarks.

Signals go only to the process ids that were started here.
"""

import asyncio
import signal
from asyncio.subprocess import DEVNULL
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

STOP_SECONDS = 30.0


class Process(Protocol):
    """The part of `asyncio.subprocess.Process` that this module uses."""

    @property
    def pid(self) -> int: ...
    @property
    def returncode(self) -> int | None: ...
    def send_signal(self, signal: int) -> None: ...
    async def wait(self) -> int: ...


# Starts a command with the given environment, and appends its stdout and stderr to the file.
Launch = Callable[[Sequence[str], Path, Mapping[str, str]], Awaitable[Process]]


async def launch_in_new_session(
    argv: Sequence[str], log_path: Path, env: Mapping[str, str]
) -> Process:
    """Starts a process in its own session, so that Ctrl-C in a terminal reaches only the parent,
    which then stops its children."""
    with log_path.open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *argv, stdin=DEVNULL, stdout=log, stderr=log, env=env, start_new_session=True
        )


async def stop_processes[P: Process](processes: Iterable[P], patience_seconds: float) -> list[P]:
    """Sends SIGTERM to all processes, then SIGKILL to those that time out. Returns the killed
    ones."""
    alive = [process for process in processes if process.returncode is None]
    for process in alive:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGTERM)
    killed = []
    for process in alive:
        try:
            async with asyncio.timeout(patience_seconds):
                await process.wait()
        except TimeoutError:
            with suppress(ProcessLookupError):
                process.send_signal(signal.SIGKILL)
            await process.wait()
            killed.append(process)
    return killed


class ChildProcess:
    """A restartable child process with its log file."""

    launch: Launch = staticmethod(launch_in_new_session)

    def __init__(
        self, name: str, argv: Sequence[str], folder: Path, env: Mapping[str, str]
    ) -> None:
        self.name = name
        self.argv = list(argv)
        self.log_path = folder / f"{name}.log"
        self._env = env
        self._process: Process | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.name} was never started"
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        """The exit code, or None if the process is running or was never started."""
        return None if self._process is None else self._process.returncode

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        self.log_path.parent.mkdir(parents=True, exist_ok=True)
        self._process = await self.launch(self.argv, self.log_path, self._env)

    def signal(self, number: int) -> None:
        if self.is_running:
            assert self._process is not None
            with suppress(ProcessLookupError):
                self._process.send_signal(number)

    async def wait(self) -> int:
        """Waits for the process to exit and returns its exit code."""
        assert self._process is not None
        return await self._process.wait()

    async def kill(self) -> None:
        """Sends SIGKILL and waits for the process to exit."""
        self.signal(signal.SIGKILL)
        await self.wait()

    async def stop(self, patience_seconds: float = STOP_SECONDS) -> int:
        """Sends SIGTERM, then SIGKILL if the process does not exit in time. Returns the exit
        code."""
        assert self._process is not None
        await stop_processes([self._process], patience_seconds)
        return await self.wait()

    def log_text(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def last_words(self) -> str:
        """Returns the last line of the process's log."""
        return (self.log_text().strip().splitlines() or ["its log is empty"])[-1]


async def stop_children(
    children: Iterable[ChildProcess], patience_seconds: float = STOP_SECONDS
) -> None:
    """Stops all running children concurrently."""
    running = [child for child in children if child.is_running]
    await asyncio.gather(*(child.stop(patience_seconds) for child in running))
