"""A node's clocks in the simulation: the wall clock can be wrong, the monotonic one cannot."""

from __future__ import annotations

import asyncio

EPOCH_MS = 1_750_000_000_000  # An arbitrary start time. Nothing may depend on it.


class TrueTime:
    """The time of a perfect clock. `leap` skips a period in which nothing runs."""

    def __init__(self, loop: asyncio.AbstractEventLoop, epoch_ms: int = EPOCH_MS) -> None:
        self.loop = loop
        self.epoch_ms = epoch_ms

    def now_ms(self) -> int:
        return self.epoch_ms + round(self.loop.time() * 1000)

    def leap(self, delta_ms: int) -> None:
        self.epoch_ms += delta_ms


class SimClock:
    """One node's clock in virtual time. `jump` moves the wall clock of this node only."""

    def __init__(self, loop: asyncio.AbstractEventLoop, true: TrueTime | None = None) -> None:
        self._loop = loop
        self._true = true or TrueTime(loop)
        self._offset_ms = 0

    def now_ms(self) -> int:
        return self._true.now_ms() + self._offset_ms

    def monotonic_ms(self) -> int:
        return round(self._loop.time() * 1000)

    elapsed_ms = monotonic_ms

    def jump(self, delta_ms: int) -> None:
        """Moves the wall clock forward or back by `delta_ms`."""
        self._offset_ms += delta_ms

    def set_offset(self, offset_ms: int) -> None:
        self._offset_ms = offset_ms

    @property
    def offset_ms(self) -> int:
        return self._offset_ms
