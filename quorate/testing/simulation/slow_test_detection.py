"""A test that would run for hours says so as soon as that can be seen."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .running_loop import SimulatedLoop
    from .world import PastJob

DAY_S = 86_400.0
SEEN_MAX = 10_000  # jobs, of schedules that come too often for a day of them
CURE = "simulate a shorter time or fewer jobs, or give simulated() a larger jobs_max"


class Pace:
    """How many jobs schedules will launch, by how many they did."""

    def __init__(self, loop: SimulatedLoop, jobs_max: int, stop: Callable[[str], None]) -> None:
        self._loop = loop
        self._jobs_max = jobs_max
        self._stop = stop
        self._seen = 0
        self._begun_s = self._left_s = 0.0

    def begin(self, seconds: float) -> None:
        """The test lives on for so long."""
        self._seen, self._begun_s, self._left_s = 0, self._loop.time(), seconds

    def look(self, jobs: Sequence[PastJob], launched: int) -> None:
        """These have ended by now, and so many of schedules just did."""
        if len(jobs) > self._jobs_max:
            (most, count), *_ = Counter(map(_source, jobs)).most_common(1)
            told = f"more than {self._jobs_max:,} jobs have ended, {count:,} of them {most}"
            self._stop(f"{told}: {CURE}")
        if not self._left_s:
            return
        clock = self._loop.clock
        lived_s = clock.awake_s + clock.leapt_s - self._begun_s
        self._seen += launched
        if lived_s < DAY_S and self._seen < SEEN_MAX:
            return
        expected = round((self._seen - 1) * self._left_s / max(lived_s, 1.0))
        if expected > self._jobs_max:
            days = round(self._left_s / DAY_S)
            self._stop(
                f"schedules would launch about {expected:,} jobs within these {days} days, and "
                f"jobs_max is {self._jobs_max:,}: {CURE}"
            )
        self._left_s = 0.0  # it was looked at


def _source(job: PastJob) -> str:
    if job.schedule_id:
        return f"{job.name} of schedule {job.schedule_id}"
    return f"{job.name}, which never ends if it submits itself"
