"""The clock that all parts of a node use: the host's clock, protected against jumps by `Guard`."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass

from cluster.clock.clock_interface import Clock
from cluster.clock.jump_guard import WAIT_MS, Change, Guard, Trust, Votes

READ_MS_MAX = 20  # A reading is repeated if it takes longer than this.
READS_MAX = 3


@dataclass(frozen=True)
class Reading:
    """One reading of all clocks. `wall_ms` is the host's time; `now_ms` is the time the node
    uses."""

    wall_ms: int
    elapsed_ms: int
    now_ms: int

    @property
    def off_ms(self) -> int:
        """How far the wall clock is ahead of the time that this node uses."""
        return self.wall_ms - self.now_ms


class GuardedClock:
    """A thread-safe clock that does not follow a sudden jump of the wall clock.

    A jump of more than `bound_ms` is ignored for `wait_ms`, even if all members jumped together.
    `elapsed_ms` must keep counting while the host is suspended; the default is the clock's
    monotonic time.
    """

    def __init__(
        self,
        clock: Clock,
        bound_ms: int,
        elapsed_ms: Callable[[], int] | None = None,
        wait_ms: int = WAIT_MS,
    ) -> None:
        self._clock = clock
        self._elapsed_ms = elapsed_ms or clock.monotonic_ms
        self._lock = threading.Lock()
        self.guard = Guard(bound_ms, wait_ms)
        self.read()

    def now_ms(self) -> int:
        with self._lock:
            return self.guard.read(*self._sample())

    def monotonic_ms(self) -> int:
        return self._clock.monotonic_ms()

    def elapsed_ms(self) -> int:
        return self._elapsed_ms()

    def read(self) -> Reading:
        with self._lock:
            wall_ms, elapsed_ms = self._sample()
            return Reading(wall_ms, elapsed_ms, self.guard.read(wall_ms, elapsed_ms))

    def consult(self, votes: Votes) -> None:
        """Compare with the clocks of the other members."""
        with self._lock:
            self.guard.consult(*self._sample(), votes)

    def accept(self) -> bool:
        """Adopt the wall clock on an operator's order. Return False if it was not being
        rejected."""
        with self._lock:
            return self.guard.accept(*self._sample())

    def trust(self) -> Trust:
        """Return how far the wall clock can be trusted."""
        with self._lock:
            wall_ms, elapsed_ms = self._sample()
            self.guard.read(wall_ms, elapsed_ms)
            return self.guard.wall.trust(elapsed_ms)

    def changes(self) -> list[Change]:
        """Return and clear the guard's events since the last call."""
        with self._lock:
            found = list(self.guard.changes)
            self.guard.changes.clear()
        return found

    def _sample(self) -> tuple[int, int]:
        """Read wall and elapsed time together. Retry after a pause, which would look like a
        jump."""
        for _ in range(READS_MAX):
            before_ms = self._elapsed_ms()
            wall_ms = self._clock.now_ms()
            elapsed_ms = self._elapsed_ms()
            if elapsed_ms - before_ms <= READ_MS_MAX:
                break
        return wall_ms, elapsed_ms
