"""What is on its way into the log, as far as it counts against a quota."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple


class Quota(NamedTuple):
    """What a request takes of one. `room` says how many more the state has room for, and raises if
    they are fewer than `wanted`."""

    name: str
    wanted: int
    room: Callable[[], int]


class UnderWay:
    """What requests on their way into the log take of quotas, as the state does not count it yet.
    Where there is not room for all, later ones wait until earlier ones are in the state. Each takes
    all of its quotas or none, so that no two wait for each other."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._ended = asyncio.Event()

    @asynccontextmanager
    async def booked(self, quotas: Sequence[Quota]) -> AsyncIterator[None]:
        """Who has booked something already must not wait here: he may wait for himself."""
        while not self.book(quotas):
            self._ended.clear()
            await self._ended.wait()
        try:
            yield
        finally:
            self.end(quotas)

    def has_room(self, quotas: Sequence[Quota]) -> bool:
        """False where earlier ones have to end first."""
        for name, wanted, room in quotas:  # noqa: SIM110  (a generator would cost every job)
            if room() < self._counts.get(name, 0) + wanted:
                return False
        return True

    def book(self, quotas: Sequence[Quota]) -> bool:
        """If it `has_room`."""
        if not self.has_room(quotas):
            return False
        for name, wanted, _ in quotas:
            self._counts[name] = self._counts.get(name, 0) + wanted
        return True

    def end(self, quotas: Sequence[Quota]) -> None:
        """Of what was booked."""
        for name, wanted, _ in quotas:
            if left := self._counts.pop(name, 0) - wanted:
                self._counts[name] = left
            self._ended.set()
