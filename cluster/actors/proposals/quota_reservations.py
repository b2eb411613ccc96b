"""Reserves quota for requests whose commands are not applied yet."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple


class QuotaDemand(NamedTuple):
    """A request's demand on one quota. `room` returns the free capacity according to the state, and
    raises an exception if that is less than `wanted`."""

    name: str
    wanted: int
    room: Callable[[], int]


class QuotaRefusal(NamedTuple):
    """A request that a quota of this `maximum` has refused. `at_ms` is monotonic."""

    maximum: int
    wanted: int
    at_ms: int


class QuotaReservations:
    """Tracks the quota that in-flight requests have reserved, which the state does not count yet.

    If a request does not fit, it waits until earlier requests are applied. A request reserves all
    of its quotas or none, so two requests cannot deadlock.
    """

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserved(self, quotas: Sequence[QuotaDemand]) -> AsyncIterator[None]:
        """Wait for the quotas and reserve them for the block. A caller that already holds a
        reservation must not use this, because it could wait for itself."""
        while not self.try_reserve(quotas):
            self._released.clear()
            await self._released.wait()
        try:
            yield
        finally:
            self.end(quotas)

    def has_room(self, quotas: Sequence[QuotaDemand]) -> bool:
        """Return whether the quotas fit in addition to the current reservations."""
        for name, wanted, room in quotas:  # noqa: SIM110  (a generator would cost every job)
            if room() < self._counts.get(name, 0) + wanted:
                return False
        return True

    def try_reserve(self, quotas: Sequence[QuotaDemand]) -> bool:
        """Reserve the quotas if they all fit, and return whether they did."""
        if not self.has_room(quotas):
            return False
        for name, wanted, _ in quotas:
            self._counts[name] = self._counts.get(name, 0) + wanted
        return True

    def end(self, quotas: Sequence[QuotaDemand]) -> None:
        """Release a reservation."""
        for name, wanted, _ in quotas:
            if still_reserved := self._counts.pop(name, 0) - wanted:
                self._counts[name] = still_reserved
            self._released.set()
