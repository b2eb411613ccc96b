"""Splits long computations into time slices, so that the event loop stays responsive."""

import asyncio
from collections.abc import Generator

from cluster.actors.chore_scheduler import next_slice
from cluster.clock import Clock
lazy from cluster.state_memory.bounded_copying import ForkBrake

SLICE_MS = 4  # The slice of urgent work, which gets one in every turn of the loop.
SHORT_MS = 2  # A computation becomes a chore after this much work.
SLICE_STEPS = 64  # Also ends a slice when the clock stands still, as in simulations.


class TimeSlicer:
    """Lets one long computation share the event loop. The computation calls `step` often, which
    yields to other tasks when the time slice is used up.

    After SHORT_MS, the computation is a chore, and gets its slices from the `ChoreScheduler`. Work
    that starts jobs or keeps workers alive `is_urgent`, and never waits for spare time.

    A background scan of the state must pass the node's `brake`. It then waits while a snapshot
    lacks the memory for copies of the rows that it reads.
    """

    def __init__(
        self, clock: Clock, brake: ForkBrake | None = None, *, is_urgent: bool = False
    ) -> None:
        self.is_urgent = is_urgent
        self._brake = brake
        self._clock = clock
        self._past_ms = 0
        self._steps_left = SLICE_STEPS
        self._slice_ms = SLICE_MS if is_urgent else SHORT_MS
        self._begun_ms = clock.monotonic_ms()

    @property
    def worked_ms(self) -> int:
        """The time spent in this computation, without the time in which other tasks ran."""
        return self._past_ms + self._clock.monotonic_ms() - self._begun_ms

    async def step(self) -> None:
        self._steps_left -= 1
        if not self._steps_left or self._clock.monotonic_ms() >= self._begun_ms + self._slice_ms:
            await self.pause()

    async def pause(self) -> None:
        """End the slice now, as after a long step, and wait for the next slice."""
        self._past_ms = self.worked_ms
        if self.is_urgent or self._past_ms < SHORT_MS:
            await asyncio.sleep(0)
            self._slice_ms = SLICE_MS if self.is_urgent else SHORT_MS - self._past_ms
            self._steps_left = SLICE_STEPS
        else:
            self._slice_ms = await next_slice()
            self._steps_left = SLICE_STEPS * self._slice_ms
        if self._brake is not None:
            await self._brake.until_off()
        self._begun_ms = self._clock.monotonic_ms()

    async def run[T](self, work: Generator[None, None, T]) -> T:
        """Run a generator that yields between its steps, and return its return value."""
        while True:
            try:
                next(work)
            except StopIteration as done:
                answer: T = done.value
                return answer
            await self.step()
