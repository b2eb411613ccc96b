"""The clocks of simulated nodes. A wall clock can be set wrong, but a monotonic clock cannot."""

import asyncio

lazy from .patch_running_loop import SimulatedLoop

EPOCH_MS = 1_750_000_000_000  # An arbitrary start time. Nothing may depend on it.


class WorldClock:
    """The true time of a simulation. A change of `epoch_ms` moves all wall clocks at once."""

    def __init__(self, loop: SimulatedLoop, start_ms: int) -> None:
        self._loop_clock = loop.clock
        self.epoch_ms = start_ms - self.elapsed_ms()

    def now_ms(self) -> int:
        return self.epoch_ms + self.elapsed_ms()

    def monotonic_ms(self) -> int:
        """Returns the monotonic time, which excludes skipped periods so that they do not count as
        missed heartbeats."""
        return round(self._loop_clock.awake_s * 1000)

    def elapsed_ms(self) -> int:
        return round((self._loop_clock.awake_s + self._loop_clock.leapt_s) * 1000)


class SimClock:
    """A clock that follows an event loop's virtual time. `jump` moves only its wall clock."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._offset_ms = 0

    def now_ms(self) -> int:
        return EPOCH_MS + round(self._loop.time() * 1000) + self._offset_ms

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


class NodeClock(SimClock):
    """The clock of one node of a simulated cluster: the true time, plus this node's offset."""

    def __init__(self, true: WorldClock) -> None:
        self._world_clock = true
        self._offset_ms = 0
        self.monotonic_ms = true.monotonic_ms  # type: ignore[method-assign]
        self.elapsed_ms = true.elapsed_ms  # type: ignore[method-assign]

    def now_ms(self) -> int:
        return self._world_clock.epoch_ms + self._world_clock.elapsed_ms() + self._offset_ms
