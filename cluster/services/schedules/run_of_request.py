"""Finds the date of a schedule for which a job sends a request."""

from cluster.machine.reducers.ledgers.lineage import overwritten_by
from cluster.machine.state import State
from cluster.machine.stored.hooks.rows import EventOrigin
from cluster.machine.stored.schedules.rows import TRIGGERED, Interval
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.jobs.request_to_job_groups import logical_time_of
from quorate.wire.parsing.job_fields import LogicalTimeRequest

ID_DIGITS_MAX = 18


def may_use_schedule(state: State, schedule_id: str) -> bool:
    """Returns whether the schedule exists, and the caller may use it and all of its queues."""
    row, principal = state.tables.schedules.get(schedule_id), PRINCIPAL.get()
    if row is None or not schedule_id.startswith(principal.prefix):
        return False
    workflow = state.tables.schedule_workflows.find(schedule_id)
    steps = () if workflow is None else workflow.steps
    return all(map(principal.sees, {row.spec.queue, *(step.spec.queue for step in steps)}))


def origin_of(state: State, request: LogicalTimeRequest | None) -> EventOrigin | None:
    """Returns the date that has this logical time, or None. Raises ProblemError."""
    found = _interval_of(state, request, or_triggered=False)
    return None if found is None else EventOrigin(found[0], found[1].nominal_ms)


def event_origin(
    state: State, request: LogicalTimeRequest | None, job_id: str
) -> EventOrigin | None:
    """Returns the date whose data an event announces, with the step of the sending job. A triggered
    run announces the date that it overwrites, or else a partial interval. Raises ProblemError."""
    if (found := _interval_of(state, request, or_triggered=True)) is None:
        return None
    schedule_id, interval = found
    if interval.kind == TRIGGERED:
        return EventOrigin(schedule_id, interval.nominal_ms, is_partial=True)
    if not (job_id.isascii() and job_id.isdigit() and len(job_id) <= ID_DIGITS_MAX):
        return EventOrigin(schedule_id, interval.nominal_ms)
    for watcher in state.tables.watched.of(int(job_id)):
        if watcher.kind == WORKFLOWS and watcher.id == interval.run_id and watcher.place >= 0:
            step = state.tables.workflows.by_id[watcher.id].plans[watcher.place]
            return EventOrigin(schedule_id, interval.nominal_ms, step.id)
    return EventOrigin(schedule_id, interval.nominal_ms)


def _interval_of(
    state: State, request: LogicalTimeRequest | None, *, or_triggered: bool
) -> tuple[str, Interval] | None:
    if (logical := logical_time_of(request)) is None:
        return None
    schedule_id = with_tenant(logical.schedule_id)
    ledger = state.tables.ledgers.by_id.get(schedule_id)
    if ledger is None or not may_use_schedule(state, schedule_id):
        return None
    interval = ledger.find_date(logical.nominal_ms)
    if interval is None and or_triggered:
        at_ms = logical.nominal_ms
        earlier = (each for each in overwritten_by(ledger, at_ms) if each.nominal_ms < at_ms)
        own = (each for each in ledger.unplanned if ledger.keep and each.nominal_ms == at_ms)
        interval = next(earlier, None) or next(own, None)
    return None if interval is None else (schedule_id, interval)
