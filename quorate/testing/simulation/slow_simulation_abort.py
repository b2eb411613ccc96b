"""Stops a simulation early if it would take hours of real time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .patch_running_loop import SimulatedLoop
    from .time_and_fault_control import PastJob

DAY_S = 86_400.0
SEEN_MAX = 10_000  # Extrapolate after this many scheduled jobs, even before a day has passed.
ADVICE = "simulate a shorter time or fewer jobs, or give simulated() a larger jobs_max"


class Pace:
    """Extrapolates how many jobs schedules will launch, and enforces `jobs_max`."""

    def __init__(self, loop: SimulatedLoop, jobs_max: int, stop: Callable[[str], None]) -> None:
        self._loop = loop
        self._jobs_max = jobs_max
        self._stop = stop
        self._seen = 0
        self._begun_s = self._left_s = 0.0

    def begin(self, seconds: float) -> None:
        """Starts measuring a run of this many simulated seconds."""
        self._seen, self._begun_s, self._left_s = 0, self._loop.time(), seconds

    def look(self, jobs: Sequence[PastJob], launched: int) -> None:
        """Checks the limit. `jobs` are all finished jobs, and `launched` counts the scheduled jobs
        that have just finished."""
        if len(jobs) > self._jobs_max:
            (most, count), *_ = Counter(map(_source, jobs)).most_common(1)
            problem = f"more than {self._jobs_max:,} jobs have ended, {count:,} of them {most}"
            self._stop(f"{problem}: {ADVICE}")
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
                f"jobs_max is {self._jobs_max:,}: {ADVICE}"
            )
        self._left_s = 0.0  # Extrapolate only once per run.


def _source(job: PastJob) -> str:
    if job.schedule_id:
        return f"{job.name} of schedule {job.schedule_id}"
    return f"{job.name}, which never ends if it submits itself"
