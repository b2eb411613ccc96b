"""An in-memory engine. Tests write its output lines in the protocol of `quorate.attached`."""

import asyncio
from collections.abc import AsyncIterator, Mapping

from quorate.contrib.engines.base import EngineUnavailable, OutputLine, ProgramExit


class Work:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self.environment = environment
        self.lines: list[str] = []
        self.ended: ProgramExit | None = None
        self.changed = asyncio.Event()

    def write(self, *lines: str) -> None:
        self.lines += lines
        self.changed.set()

    def end(self, *ended: object) -> None:
        self.ended = ProgramExit(*ended)
        self.changed.set()


class EngineInMemory:
    def __init__(self, where: str = "") -> None:
        self.where = where
        self.works: dict[str, Work] = {}
        self.started: list[str] = []
        self.stopped: list[str] = []
        self.failing = 0  # The number of upcoming calls that fail.
        self.has_started = asyncio.Event()

    @property
    def work(self) -> Work:
        """The only piece of work in the engine."""
        (work,) = self.works.values()
        return work

    def _answer(self) -> None:
        if self.failing:
            self.failing -= 1
            raise EngineUnavailable("the engine restarts")

    async def start(self, name: str, environment: Mapping[str, str]) -> bool:
        self._answer()
        is_new = name not in self.works
        if is_new:
            self.works[name] = Work(environment)
            self.started.append(name)
        self.has_started.set()
        return is_new

    async def lines(self, name: str, after: str) -> AsyncIterator[OutputLine]:
        work, number = self.works[name], int(after or 0)
        while True:
            self._answer()
            while number < len(work.lines):
                number += 1
                yield OutputLine(work.lines[number - 1], str(number))
            if work.ended is not None:
                return
            work.changed.clear()
            await work.changed.wait()

    async def ended(self, name: str) -> ProgramExit:
        ended = self.works[name].ended
        assert ended is not None
        return ended

    async def stop(self, name: str, grace_seconds: float) -> None:
        self.stopped.append(name)
        self.works[name].end(143)

    async def remove(self, name: str) -> None:
        self.works.pop(name, None)
