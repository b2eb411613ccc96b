"""Measures a schedule for the alerts `failures` and `deadline`, from its ledger."""

from __future__ import annotations

import re
from collections.abc import Iterable
from heapq import merge

from cluster.actors.alerts.conditions_and_transitions import MetricReading
from cluster.actors.payloads.encryption_envelopes import MARK
from cluster.actors.schedules.interval_planning import IntervalPlanner, day_of
from cluster.actors.schedules.reason_texts import cause_of, name_of
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.jobs import lifecycle
from cluster.machine.schedules.ledger import MISSING, NOT_DROPPED, Interval, Ledger, by_time
from cluster.machine.schedules.ledger_updates import ledger_of
from cluster.machine.state import State
from cluster.machine.tables import ScheduleRow
from quorate.wire.parsing.cron.zones import load_zone

ERROR_CHARACTERS_MAX = 300
OUTCOMES = {
    MISSING: "has not started",
    lifecycle.RUNNING: "is still running",
    lifecycle.FAILED: "failed",
    lifecycle.CANCELLED: "was cancelled",
    lifecycle.SKIPPED: "was skipped",
}


def failed_intervals(state: State, row: ScheduleRow) -> MetricReading | None:
    """Count the intervals that have failed or were dropped since the newest one that succeeded."""
    ledger = ledger_of(state, row)
    unplanned = (each for each in reversed(ledger.unplanned) if each.nominal_ms <= state.now_ms)
    count, newest = _streak(
        ledger, merge(reversed(ledger.intervals), unplanned, key=by_time, reverse=True)
    )
    if ledger.keep and ledger.unplanned:  # A triggered run does not repair a pipeline's date.
        planned = _streak(ledger, reversed(ledger.intervals))
        count, newest = planned if planned[0] > count else (count, newest)
    if newest is None:
        return MetricReading(0, "the last run succeeded") if row.recent else None
    others = f"the last {count} runs failed or were dropped; " if count > 1 else ""
    return MetricReading(count, others + _describe(state, newest))


def _streak(ledger: Ledger, newest_first: Iterable[Interval]) -> tuple[int, Interval | None]:
    """Return the number of failures since the newest success, and the newest of them."""
    count, newest, success_ms = 0, None, ledger.success_ms
    for each in newest_first:
        if each.state == lifecycle.COMPLETED or each.nominal_ms <= success_ms:
            success_ms = max(success_ms, each.nominal_ms)
            break
        if ledger.is_failure(each):
            count, newest = count + 1, newest or each
    forgotten = ledger.last_failure
    if forgotten and forgotten.nominal_ms > success_ms and ledger.is_failure(forgotten):
        return count + ledger.failures, newest or forgotten
    return count, newest


def missed_deadline(state: State, row: ScheduleRow, seconds: float, now_ms: int) -> MetricReading:
    """Check the intervals that were due in the day before the latest deadline, or the newest
    earlier one if there are none. The value is `seconds` if one has not succeeded, and else 0."""
    zone, day = load_zone(row.plan.timezone), day_of(now_ms, row.plan.timezone)
    times = (zone.instant_s((day - back) * 86_400 + int(seconds)) * 1000 for back in range(4))
    until_ms, from_ms, *_ = (each for each in times if each <= now_ms)
    planner = IntervalPlanner(state, row, recorded_max=1)
    ledger, end = planner.ledger, planner.ledger.position(until_ms)
    known = ledger.intervals[max(ledger.position(from_ms) - 1, 0) : end + 1]
    known += run_to_end(planner.not_yet_recorded(until_ms - 1))
    if ledger.last_failure is not None and not ledger.covering(ledger.last_failure.nominal_ms):
        known.append(ledger.last_failure)
    known = [e for e in known if (e.start_ms if e.is_range else e.nominal_ms) < until_ms]
    since_ms = min(row.created_ms, from_ms)  # Older dates were backfilled, and never due.
    known = sorted((each for each in known if each.nominal_ms >= since_ms), key=by_time)
    clock = f"{int(seconds) // 3600:02}:{int(seconds) // 60 % 60:02}"
    for each in [each for each in known if each.nominal_ms >= from_ms] or known[-1:]:
        if each.state != lifecycle.COMPLETED:
            return MetricReading(seconds, f"not done by {clock}, because {_describe(state, each)}")
    return MetricReading(0, f"the runs that were due by {clock} have succeeded")


def _describe(state: State, interval: Interval) -> str:
    cause = " ".join(cause_of(state, interval).split())
    if MARK.decode() in cause:  # An incident is stored unencrypted.
        cause = f"step {interval.reason} failed" if interval.reason else ""
    is_dropped = interval.state == MISSING and interval.reason not in NOT_DROPPED
    text = f"the run of {name_of(interval)} "
    text += "was dropped" if is_dropped else OUTCOMES[interval.state]
    text += f": {cause[:ERROR_CHARACTERS_MAX]}" if cause else ""
    if interval.run_id:
        text += f" ({'workflow' if interval.is_workflow else 'job'} {interval.run_id})"
    return text


def without_cause(text: str) -> str:
    """Remove the error message from the description of a run."""
    return re.sub(r": .*( \((?:job|workflow) \d+\))$", r"\1", text)
