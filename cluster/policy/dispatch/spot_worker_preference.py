"""Decides which jobs prefer preemptible (spot) workers and which prefer steady ones.

A preempted attempt loses the time that it has run. So short jobs take the preemptible workers, and
leave the steady ones to jobs with more to lose. This is only a preference: no job waits while a
slot is free.
"""

from math import inf
from typing import NamedTuple

SHORT_JOB_S = 120.0  # about the preemption notice of cloud providers; a shorter job ends within it
URGENT_PRIORITY = 3  # this priority and more urgent ones: high, critical
RETRIES_FEW = 1
WAIT_SHARE = 0.1  # the fraction of its run time for which a long job lets others go first
WAIT_MS_MAX = 300_000


class PreemptionCost(NamedTuple):
    """What a job loses if it is preempted. `seconds` is its usual run time, or None if unknown."""

    seconds: float | None
    priority: int
    retries_left: int
    has_deadline: bool = False
    has_dependents: bool = False  # other jobs depend on it

    @property
    def cost_s(self) -> float:
        """The cost of a lost attempt in seconds, or infinity if more than time is at risk."""
        if (
            self.priority <= URGENT_PRIORITY
            or self.retries_left <= RETRIES_FEW
            or self.has_deadline
            or self.has_dependents
        ):
            return inf
        return SHORT_JOB_S if self.seconds is None else self.seconds


def prefers_preemptible(cost_s: float) -> bool | None:
    """Return whether a job with this cost of preemption prefers a preemptible worker; None:
    either."""
    return None if cost_s == SHORT_JOB_S else cost_s < SHORT_JOB_S


def overtake_window_ms(seconds: float | None, priority: float) -> int:
    """Return how long a job lets later jobs go first on preemptible workers, because a steady
    worker may soon be free."""
    if seconds is None or seconds <= SHORT_JOB_S or priority <= URGENT_PRIORITY:
        return 0
    return round(min(seconds * WAIT_SHARE * 1000, WAIT_MS_MAX))
