"""Creates the run for an occurrence of a schedule, and sets the timer for the next occurrence."""

from collections.abc import Iterator

from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import JobChanges
from cluster.machine.effects import Effects
from cluster.machine.reducers.applications.assigned_contracts import with_current_contract
from cluster.machine.reducers.applications.own_calls import note_scheduled
from cluster.machine.reducers.jobs.create_cancel_expire import (
    attach_time_limits,
    create_schedule_run,
    extra_of,
)
from cluster.machine.reducers.ledgers.capacity import trim_ledger
from cluster.machine.reducers.ledgers.lineage import outdate_users
from cluster.machine.reducers.ledgers.updates import record_lineage, record_run, stored_ledger
from cluster.machine.reducers.limits.argument_keys import change_keys
from cluster.machine.reducers.schedules.recent_history import record_event
from cluster.machine.reducers.schedules.run_links import attach_links
from cluster.machine.reducers.schedules.run_outcome_tracking import retire_dead_letters
from cluster.machine.reducers.workflows.advancing import advance
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import add_workflow
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import changed_spec
from cluster.machine.stored.schedules.rows import (
    TRIGGERED,
    Backfill,
    Interval,
    IntervalFacts,
    Ledger,
    ScheduleRow,
)
from cluster.machine.stored.schedules.tables.runs_by_occurrence import RunRecord
from cluster.machine.stored.time.replicated_timers import SCHEDULE
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Workflow
from quorate.wire.schedule_logical_time import LogicalTime

MAX_EXECUTIONS = "max_executions"
EXHAUSTED = "exhausted"
NO_WORKFLOW_ROOM = "too_many_workflows"
UNCHANGED = JobChanges()
PLANNED_KINDS = frozenset(("launched", "late"))  # the launches that count towards `max_executions`


def launch(
    state: State,
    row: ScheduleRow,
    nominal_ms: int,
    effects: Effects,
    kind: str,
    changes: JobChanges = UNCHANGED,
    backfill: Backfill | None = None,
) -> int:
    """Create the job or the workflow for an occurrence and return its id. If the run
    cannot start, record the occurrence as skipped and return 0."""
    tables = state.tables
    ledger = tables.ledgers.by_id.get(row.id) or stored_ledger(state, row)
    start_ms, timezone, workflow = 0, row.plan.timezone, None
    if backfill is not None or row.starts:
        start_ms, timezone = _start_and_zone(row, ledger, nominal_ms, kind, backfill)
    start_zone = "" if kind == TRIGGERED else _earlier_zone(state, ledger, start_ms, timezone)
    logical = LogicalTime(nominal_ms, start_ms, timezone, row.id, start_zone)
    is_workflow = row.id in tables.schedule_workflows.by_id
    reason = _why_no_workflow(state, ledger, logical, kind) if is_workflow else ""
    if ledger and ledger.keep and kind in PLANNED_KINDS and _cuts_other_run(row, ledger, logical):
        reason = "replaced"
    if reason:
        if backfill is not None:
            backfill.count_skip(nominal_ms, reason)
        record_event(state, row, effects, "skipped", nominal_ms=nominal_ms, reason=reason)
        return 0
    if not is_workflow:
        run_id = _create_job(state, row, logical, changes, effects)
    else:
        workflow = _create_workflow(state, row, logical)
        run_id = workflow.id
    row.last_fire_ms, row.last_job_id = nominal_ms, run_id
    row.run_count += 1
    record_event(state, row, effects, kind, nominal_ms=nominal_ms, job_id=run_id)
    if kind in PLANNED_KINDS:
        _count_execution(state, row, nominal_ms, effects)
    if backfill is not None:
        backfill.launched += 1
        if backfill.runs is not None:
            backfill.runs.active[run_id] = None
    if ledger is not None:
        interval = Interval(
            nominal_ms=nominal_ms,
            start_ms=start_ms,
            timezone=timezone,
            state=lifecycle.RUNNING,
            run_id=run_id,
            kind=kind,
            started_ms=state.now_ms,
            count=1,
            is_workflow=workflow is not None,
            backfill_id=backfill.id if backfill else 0,
            extra=IntervalFacts(start_timezone=start_zone) if start_zone else None,
        )
        _enter_run(state, ledger, interval, workflow)
    elif row.id in tables.run_index.by_id:
        run = RunRecord(
            nominal_ms=nominal_ms,
            start_ms=start_ms,
            run_id=run_id,
            state=lifecycle.RUNNING,
            kind=kind,
            started_ms=state.now_ms,
        )
        run.backfill_id, run.is_workflow = backfill.id if backfill else 0, workflow is not None
        run.timezone = logical.timezone
        tables.run_index.add(state, row.id, run)
    if workflow is not None:
        run_to_end(advance(state, workflow, effects))  # last, because the workflow may end at once
    return run_id


def _start_and_zone(
    row: ScheduleRow, ledger: Ledger | None, nominal_ms: int, kind: str, backfill: Backfill | None
) -> tuple[int, str]:
    """Return the start of a run's interval, and the time zone of its date."""
    if backfill is not None:
        runs, zone = backfill.runs, ledger.zone_at(nominal_ms) if ledger is not None else ""
        if runs is None:
            return 0, zone or row.plan.timezone
        return runs.starts.pop(nominal_ms, 0), zone or runs.timezone or row.plan.timezone
    start_ms = row.starts.get(nominal_ms, 0) if row.starts else 0
    if ledger is not None and ledger.intervals and ledger.intervals[-1].nominal_ms > start_ms:
        recorded = ledger.find(nominal_ms) if kind != TRIGGERED else None
        start_ms = recorded.start_ms if recorded and not recorded.is_range else start_ms
    return start_ms, (row.zones or {}).get(nominal_ms, row.plan.timezone)


def _earlier_zone(state: State, ledger: Ledger | None, start_ms: int, timezone: str) -> str:
    """Return the zone in which an interval began, or "" if that is `timezone`. In another zone, its
    start could have the same date as the start of a neighbour."""
    if ledger is None or not start_ms or state.level < LEVEL_15:
        return ""
    zone = ledger.zone_at(start_ms)
    return "" if zone == timezone else zone


def _enter_run(state: State, ledger: Ledger, interval: Interval, workflow: Workflow | None) -> None:
    replaced = record_run(ledger, interval)
    if interval.begin_ms < ledger.forgotten_ms and interval.kind != TRIGGERED:
        replaced += ledger.take_trimmed(interval)
    for old in replaced:
        retire_dead_letters(state, old.run_id)
    if (replaced or ledger.keep) and state.level >= LEVEL_14:
        record_lineage(state, ledger, interval, replaced)
    elif interval.backfill_id:  # The ledger may have forgotten an earlier run.
        outdate_users(state, (ledger, interval))
    if workflow is not None and interval.kind != TRIGGERED:
        workflow.awaited_runs = tuple(_stopping_runs(state, workflow.schedule_id, ledger, interval))
    trim_ledger(state, ledger)


def _stopping_runs(state: State, schedule_id: str, ledger: Ledger, new: Interval) -> Iterator[int]:
    """Yield the workflows whose cancelled attempts could still overwrite a new run's data."""
    for run_id in state.tables.stopping.workflow_ids():
        flow = state.tables.workflows.by_id.get(run_id)
        if run_id in new.superseded:
            yield run_id
        elif flow is not None and flow.logical is not None and flow.schedule_id == schedule_id:
            old = Interval(flow.logical.nominal_ms, flow.logical.start_ms, "")
            is_triggered = any(each.run_id == run_id for each in ledger.unplanned)
            overlaps = old.begin_ms < new.nominal_ms and new.begin_ms < old.nominal_ms
            if overlaps or (is_triggered and ledger.is_superseded(run_id, old.nominal_ms)):
                yield run_id


def _cuts_other_run(row: ScheduleRow, ledger: Ledger, logical: LogicalTime) -> bool:
    """Return whether a planned run would move a bound that another run relies on. That happens if a
    changed timing repeats a date, while the next date or a backfill is already in line."""
    at_ms = logical.nominal_ms
    backfills = row.waiting.backfills.values() if row.waiting is not None else ()
    return any(
        old.nominal_ms > at_ms
        or any(each.runs and old.nominal_ms in each.runs.starts for each in backfills)
        for old in ledger.intervals[ledger.overlapped_by(Interval(at_ms, logical.start_ms, ""))]
        if old.nominal_ms != at_ms and not old.is_range
    )


def _why_no_workflow(state: State, ledger: Ledger | None, logical: LogicalTime, kind: str) -> str:
    """Return why a workflow cannot start, or "". Two workflows never work on the same time, because
    the superseded one could write last."""
    if ledger is not None and kind != TRIGGERED:
        positions = ledger.overlapped_by(Interval(logical.nominal_ms, logical.start_ms, ""))
        if any(each.state == lifecycle.RUNNING for each in ledger.intervals[positions]):
            return "already_running"
    steps = state.tables.schedule_workflows.by_id[logical.schedule_id].workflow.steps
    return "" if state.tables.workflows.has_room(state, steps) else NO_WORKFLOW_ROOM


def _create_workflow(state: State, row: ScheduleRow, logical: LogicalTime) -> Workflow:
    stored = state.tables.schedule_workflows.by_id[row.id].workflow
    request = SubmitWorkflow(row.spec.name, stored.steps, timeout_ms=stored.timeout_ms)
    workflow = add_workflow(state, request)
    workflow.schedule_id, workflow.logical = row.id, logical
    state.tables.add_run(row.id, workflow.id)
    note_scheduled(state, "workflow", workflow.name, row.spec.queue, row.id)
    return workflow


def _create_job(
    state: State, row: ScheduleRow, logical: LogicalTime, changes: JobChanges, effects: Effects
) -> int:
    spec, payload = row.spec, row.payload
    if changes is not UNCHANGED:
        spec = changed_spec(spec, changes, state.level)
        payload = changes.payload if changes.payload is not None else payload
    if state.tables.applications.by_name:
        spec = with_current_contract(state, spec)
    job = create_schedule_run(state, spec, payload, row.id, logical.nominal_ms, effects)
    job_id = job.id
    if logical.start_ms:  # The commands of older feature levels have no data intervals.
        extra_of(job).logical = logical
    if state.tables.schedule_links.by_id:
        attach_links(state, row.id, job_id)
    change_keys(state.tables.job_keys, job_id, changes.keys)
    if row.queue_timeout_ms or row.total_timeout_ms:
        now_ms = state.now_ms
        expires_at_ms = now_ms + row.queue_timeout_ms if row.queue_timeout_ms else 0
        deadline_ms = now_ms + row.total_timeout_ms if row.total_timeout_ms else 0
        attach_time_limits(state, expires_at_ms, deadline_ms, (job,), (job_id,))
    return job_id


def forget_used_starts(row: ScheduleRow) -> None:
    """Keep only the interval starts and time zones of the runs that still wait."""
    waiting, starts = row.waiting, row.starts
    row.starts = None
    if waiting is not None and starts:
        times = (*waiting.late, *waiting.buffer, *(each.nominal_ms for each in waiting.manual))
        row.starts = {each: starts[each] for each in times if each in starts} or None
    if row.zones:
        row.zones = {
            nominal_ms: zone
            for nominal_ms, zone in row.zones.items()
            if nominal_ms in (row.starts or ())
        } or None


def _count_execution(state: State, row: ScheduleRow, nominal_ms: int, effects: Effects) -> None:
    state.totals.fired += 1
    row.executions += 1
    row.last_nominal_ms = max(row.last_nominal_ms, nominal_ms)
    if is_used_up(row) and row.ended != MAX_EXECUTIONS:
        end_schedule(state, row, MAX_EXECUTIONS, effects)


def is_used_up(row: ScheduleRow) -> bool:
    return 0 < row.max_executions <= row.executions


def set_next_occurrence(state: State, row: ScheduleRow, fire_ms: int, nominal_ms: int) -> None:
    """Set the timer for the next occurrence. With `fire_ms` 0, there is no next occurrence."""
    clear_next_occurrence(state, row)
    row.next_fire_ms = fire_ms
    row.next_nominal_ms = (nominal_ms or fire_ms) if fire_ms else 0
    if fire_ms:
        row.timer = state.timers.add(fire_ms, SCHEDULE, (row.id,))


def clear_next_occurrence(state: State, row: ScheduleRow) -> None:
    if row.timer is not None:
        state.timers.drop(row.timer)
        row.timer = None
    state.due_schedules.pop(row.id, None)
    state.needs_replan.pop(row.id, None)
    row.next_fire_ms = row.next_nominal_ms = 0


def end_schedule(state: State, row: ScheduleRow, reason: str, effects: Effects) -> None:
    """End a schedule. Waiting runs still start, unless `max_executions` has been reached."""
    clear_next_occurrence(state, row)
    row.ended = reason
    record_event(state, row, effects, "ended", reason=reason)
    if reason == MAX_EXECUTIONS:
        drop_planned(state, row, reason, effects)


def drop_planned(state: State, row: ScheduleRow, reason: str, effects: Effects) -> None:
    """Drop the waiting occurrences of the plan, and record them as skipped."""
    waiting = row.waiting
    if waiting is None:
        return
    for queue in (waiting.late, waiting.buffer):
        if queue:
            record_event(
                state,
                row,
                effects,
                "skipped",
                nominal_ms=queue[0],
                last_ms=queue[-1],
                count=len(queue),
                reason=reason,
            )
            del queue[:]


def legacy_plan(cron: str, every_ms: int, next_fire_ms: int) -> TimingPlan:
    """Build the plan of a schedule that the first release stored. Its intervals are measured from
    one fire time to the next."""
    if cron or not every_ms:
        return TimingPlan((Trigger(cron=cron),))
    return TimingPlan((Trigger(every_ms=every_ms, anchor_ms=next_fire_ms % every_ms),))
