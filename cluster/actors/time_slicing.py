"""Splits long computations into time slices, so that the event loop stays responsive."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import TYPE_CHECKING, TypeVar

from cluster.clock import Clock

if TYPE_CHECKING:
    from cluster.state_memory.bounded_copying import ForkBrake

T = TypeVar("T")

SLICE_MS = 4
SLICE_STEPS = 64  # Also ends a slice when the clock stands still, as in simulations.


class TimeSlicer:
    """Lets one long computation share the event loop. The computation calls `step` often, which
    yields to other tasks when the time slice is used up.

    A background scan of the state must pass the node's `brake`. It then waits while a snapshot
    lacks the memory for copies of the rows that it reads.
    """

    def __init__(self, clock: Clock, brake: ForkBrake | None = None) -> None:
        self._brake = brake
        self._clock = clock
        self._steps = 0
        self._past_ms = 0
        self._begun_ms = clock.monotonic_ms()

    @property
    def worked_ms(self) -> int:
        """The time spent in this computation, without the time in which other tasks ran."""
        return self._past_ms + self._clock.monotonic_ms() - self._begun_ms

    async def step(self) -> None:
        self._steps += 1
        now_ms = self._clock.monotonic_ms()
        if self._steps < SLICE_STEPS and now_ms < self._begun_ms + SLICE_MS:
            return
        self._past_ms += now_ms - self._begun_ms
        await asyncio.sleep(0)
        if self._brake is not None:
            await self._brake.until_off()
        self._steps = 0
        self._begun_ms = self._clock.monotonic_ms()

    async def run(self, work: Generator[None, None, T]) -> T:
        """Run a generator that yields between its steps, and return its return value."""
        while True:
            try:
                next(work)
            except StopIteration as done:
                answer: T = done.value
                return answer
            await self.step()
