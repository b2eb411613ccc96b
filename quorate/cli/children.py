"""Processes that this one starts and ends: nodes and workers of drills, tests and measurements.

Each is ended by the id that was started here, nothing broader.
"""

from __future__ import annotations

import asyncio
import signal
from asyncio.subprocess import DEVNULL
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol, TypeVar

STOP_SECONDS = 30.0


class Process(Protocol):
    """What is needed of one: `asyncio.subprocess.Process` has it."""

    @property
    def pid(self) -> int: ...
    @property
    def returncode(self) -> int | None: ...
    def send_signal(self, signal: int) -> None: ...
    async def wait(self) -> int: ...


P = TypeVar("P", bound=Process)
# Starts a command line with an environment; both outputs are appended to the file.
Launch = Callable[[Sequence[str], Path, Mapping[str, str]], Awaitable[Process]]


async def launch_apart(argv: Sequence[str], log_path: Path, env: Mapping[str, str]) -> Process:
    """In a session of its own: a terminal's Ctrl-C is for this process, which ends its children."""
    with log_path.open("ab") as log:
        return await asyncio.create_subprocess_exec(
            *argv, stdin=DEVNULL, stdout=log, stderr=log, env=env, start_new_session=True
        )


async def end_all(processes: Iterable[P], patience_seconds: float) -> list[P]:
    """SIGTERM for all, SIGKILL for those that need longer, which it returns."""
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


class Child:
    """A process that may be started again, with its log file."""

    launch: Launch = staticmethod(launch_apart)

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
        """None while it runs, and before."""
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
        """The exit code."""
        assert self._process is not None
        return await self._process.wait()

    async def kill(self) -> None:
        """kill -9, and wait until it is gone."""
        self.signal(signal.SIGKILL)
        await self.wait()

    async def stop(self, patience_seconds: float = STOP_SECONDS) -> int:
        """SIGTERM; SIGKILL when it does not end in time. Returns the exit code."""
        assert self._process is not None
        await end_all([self._process], patience_seconds)
        return await self.wait()

    def log_text(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def last_words(self) -> str:
        """The last line of its log."""
        return (self.log_text().strip().splitlines() or ["it said nothing"])[-1]


async def stop_all(children: Iterable[Child], patience_seconds: float = STOP_SECONDS) -> None:
    """Those that run, at once."""
    running = [child for child in children if child.is_running]
    await asyncio.gather(*(child.stop(patience_seconds) for child in running))
