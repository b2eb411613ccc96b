"""Explains to people why an occurrence of a schedule has not run or has not succeeded."""

from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.schedules.depends_on_past import blocking_interval
from cluster.machine.reducers.workflows.views import end_reason
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import MISSING, SHORTEST_DAY_MS, Interval
from quorate.wire.schedule_logical_time import local_time

REASONS = {
    "overlap": "another run was still active",
    "buffer_full": "the buffer of waiting runs was full",
    "replaced": "a newer occurrence took its place",
    "max_executions": "the schedule had reached its maximum number of runs",
    "backlog_full": "the backlog of late runs was full",
    "deleted": "the schedule was deleted",
    "too_old": "older than catchup_window_seconds",
    "catchup_skip": "missed during an outage, and catchup is `skip`",
    "merged": "missed during an outage, and replaced by one catch-up run",
    "bound": "more were missed than catchup_max_runs",
    "gap": "this local time did not exist",
    "holiday": "the day is in the schedule's calendar",
    "blackout": "in a blackout",
    "window": "outside its windows",
    "excluded": "excluded by `except`",
    "paused": "the schedule was paused",
    "quota": (
        "the tenant had reached its quota of pending jobs, "
        "which `quorate access quotas TENANT --jobs N` raises"
    ),
    "too_many_workflows": "the cluster or the tenant had reached its limit of running workflows",
    "already_running": "a run of this occurrence was still active",
    "already_succeeded": "a run of this occurrence had succeeded",
    "ran_ahead": "it had run already, while the cluster's time was too far ahead",
    "uncounted": "at least one run, in a period too long to count the runs",
    "exhausted": "the schedule has no further occurrences",
    "asked": "they were asked to stop",
    "terminated": "they were stopped at once",
    "changed": "the schedule's timing was changed",
    "waiting": "it waits for its turn",
    "backfill": "its backfill has not started it",
    "superseded": "a run with another interval replaced a part of its run",
    "forgotten": "it stands for old late dates: skip them, or backfill all of them",
    "skipped": "it was skipped without a success, and its details are no longer kept",
    "unrecorded": "no run is on record",
}


def name_of(interval: Interval) -> str:
    """Return an interval's date, with the time unless it is known to last for a day or more."""
    is_long = interval.nominal_ms - interval.begin_ms >= SHORTEST_DAY_MS
    time = local_time(interval.nominal_ms, interval.timezone)
    return f"{time:%Y-%m-%d}" if is_long else f"{time:%Y-%m-%d %H:%M:%S}".removesuffix(":00")


def is_queued_rerun(state: State, interval: Interval) -> bool:
    """Return whether the interval's run counts as running, but waits for its turn in a rerun."""
    flow = state.tables.workflows.by_id.get(interval.run_id)
    return flow is not None and flow.is_queued


def blocked_text(state: State, schedule_id: str, interval: Interval) -> str:
    """Return for which date `depends_on_past` lets an interval wait, or ""."""
    waits = interval.is_in_line or is_queued_rerun(state, interval)
    if not (waits and state.tables.ledgers.depends_on_past(schedule_id)):
        return ""
    blocker = blocking_interval(state, state.tables.schedules[schedule_id], interval)
    return f"it waits until {name_of(blocker)} has succeeded (depends_on_past)" if blocker else ""


def stale_text(schedule_id: str, interval: Interval) -> str:
    """Return why an interval's data is outdated, or ""."""
    if interval.facts.is_partial:
        return "a triggered run with a partial interval has overwritten it"
    if (cause := interval.facts.stale_by) is None:
        return ""
    if (cause.schedule_id, cause.nominal_ms) == (schedule_id, interval.nominal_ms):
        return "an event that it waited for has since been sent or replaced"
    name = name_of(Interval(cause.nominal_ms, cause.start_ms, cause.timezone))
    if cause.schedule_id != schedule_id:
        name += f" of {cause.schedule_id.removeprefix(f'{prefix_owner(schedule_id)}.')}"
    return f"it was built on {name}, which has been repeated, or is stale or partial"


def cause_of(state: State, interval: Interval) -> str:
    """Return why an interval has not succeeded, or "". A run's error is included for as long as
    its workflow or dead letter is kept."""
    if interval.state == MISSING:
        return REASONS.get(interval.reason, interval.reason)
    if (flow := state.tables.workflows.by_id.get(interval.run_id)) is not None:
        return end_reason(state, flow)
    if (letter := state.tables.dead.get(interval.run_id)) is not None:
        return str(letter.error_message)
    is_named = interval.state == lifecycle.FAILED and interval.reason
    return f"step {interval.reason} failed" if is_named else ""
