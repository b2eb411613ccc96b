"""Computes when the next check-in of an externally run job is expected."""

from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.policy.timing import Calendars, next_occurrence

NEVER_MS = 253_076_140_800_000  # 9989-08-31: the last day that every response can represent


def expected_ms(plan: TimingPlan, name: str, after_ms: int, calendars: Calendars) -> int:
    """Return the first expected time after `after_ms`, or NEVER_MS if there is none. An interval is
    measured from `after_ms`."""
    if every_ms := plan.triggers[0].every_ms:
        return after_ms + every_ms
    occurrence = next_occurrence(plan, name, after_ms, calendars)
    return NEVER_MS if occurrence is None else occurrence.nominal_ms
