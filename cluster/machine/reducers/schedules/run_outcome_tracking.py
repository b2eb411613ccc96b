"""Keeps a schedule's recent outcomes, ledger and backfill progress in step with its runs."""

from collections.abc import Collection

import msgspec

from cluster.machine.base.feature_levels import LEVEL_9
from cluster.machine.effects import Effects
from cluster.machine.reducers.dead_letters.retry_and_purge import delete_dead_letter
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import JobEnd, encode_outcome
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import start_callback
from cluster.machine.reducers.jobs.watchers import notify_purged
from cluster.machine.reducers.ledgers.lineage import date_of_workflow, outdate_users
from cluster.machine.reducers.ledgers.updates import record_end, record_reopening, stored_ledger
from cluster.machine.reducers.workflows.views import end_reason
from cluster.machine.reducers.workflows.which_failures_are_handled import unhandled_failures
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.recent_outcomes import record_outcome
from cluster.machine.stored.schedules.rows import (
    MISSING,
    TRIGGERED,
    UNRECORDED,
    BackfillRuns,
    Ledger,
    ScheduleRow,
)
from cluster.machine.stored.schedules.tables.runs_by_occurrence import ScheduleRuns
from cluster.machine.stored.workflows.rows import Workflow

NULL = msgspec.Raw(b"null")


def overlapping_runs(state: State, row: ScheduleRow) -> Collection[int]:
    """Return the active runs that the overlap policy counts, or none while they are fewer than
    `max_active_runs`. It counts neither repairs nor the runs of backfills with their own limit."""
    runs: Collection[int] = state.tables.runs.get(row.id, ())
    if not runs:
        return runs
    ledger = state.tables.ledgers.by_id.get(row.id)
    if state.tables.workflows.by_id or (ledger is not None and ledger.keep):
        runs = [each for each in runs if not _is_repair(state, ledger, each)]
    exempt_runs = [each.active for each in _backfill_runs(row) if each.max_parallel and each.active]
    if exempt_runs:
        runs = set(runs).difference(*exempt_runs)
    return () if ledger is not None and len(runs) < ledger.max_active_runs else runs


def overlaps_only_manual_runs(state: State, row: ScheduleRow) -> bool:
    """Return whether a pipeline would have room without its triggered and backfilled runs."""
    ledger = state.tables.ledgers.by_id.get(row.id)
    if ledger is None or not ledger.keep:
        return False
    runs = (
        ledger.find_run(run_id, run_nominal_ms(state, run_id))
        for run_id in overlapping_runs(state, row)
    )
    planned = sum(
        run is not None and not (run.kind == TRIGGERED or run.backfill_id) for run in runs
    )
    return planned < max(ledger.max_active_runs, 1)


def _is_repair(state: State, ledger: Ledger | None, run_id: int) -> bool:
    """Return whether an active run of a pipeline had already ended once."""
    if (workflow := state.tables.workflows.by_id.get(run_id)) is not None:
        return workflow.was_reopened
    if ledger is None or not ledger.keep or run_id not in state.tables.jobs:
        return False
    interval = ledger.find_run(run_id, run_nominal_ms(state, run_id))
    return interval is not None and interval.facts.reopened_ms > 0


def _backfill_runs(row: ScheduleRow) -> list[BackfillRuns]:
    backfills = row.waiting.backfills.values() if row.waiting is not None else ()
    return [each.runs for each in backfills if each.runs is not None]


def run_nominal_ms(state: State, run_id: int) -> int:
    """Return the nominal time of an active run."""
    tables = state.tables
    workflow = tables.workflows.by_id.get(run_id)
    if workflow is not None:
        assert workflow.logical is not None
        return workflow.logical.nominal_ms
    stopping = tables.stopping.by_job.get(run_id)
    extra = (stopping.letter.job if stopping is not None else tables.jobs[run_id]).extra
    assert extra is not None
    return extra.nominal_ms


def created_ms_of(state: State, run_id: int) -> int:
    """Return the time at which an active run was created."""
    tables = state.tables
    workflow = tables.workflows.by_id.get(run_id)
    if workflow is not None:
        return workflow.created_ms
    stopping = tables.stopping.by_job.get(run_id)
    return (stopping.letter.job if stopping is not None else tables.jobs[run_id]).created_ms


def on_run_ended(
    state: State, schedule_id: str, run_id: int, outcome: int, nominal_ms: int
) -> None:
    """Record that a run has ended in the job state `outcome`."""
    state.tables.drop_run(schedule_id, run_id)
    row = state.tables.schedules.get(schedule_id)
    if row is None:
        return
    if (ledger := stored_ledger(state, row)) is not None:
        record_end(state, row, ledger, run_id, outcome, nominal_ms)
        if ledger.depends_on_past:
            state.schedules_freed[schedule_id] = None
    elif schedule_id in state.tables.run_index.by_id:
        _update_run_index(state, schedule_id, run_id, outcome, nominal_ms)
    keeps_success = state.level >= LEVEL_9
    record_outcome(row, run_id, outcome, nominal_ms, state.now_ms, keeps_success=keeps_success)
    if row.waiting is not None:
        for runs in _backfill_runs(row):
            runs.count_end(run_id, outcome)
        state.schedules_freed[schedule_id] = None


def retire_dead_letters(state: State, run_id: int) -> None:
    """Delete the dead letters of a superseded run. Those of undo and teardown steps stay, because
    somebody has to look at them."""
    if (flow := state.tables.workflows.by_id.get(run_id)) is not None:
        flow.is_superseded = True
        for plan, step in zip(flow.plans, flow.steps, strict=True):
            if plan.teardown_of is not None:
                continue
            for job_id in (step.job_id, *step.bad):
                delete_dead_letter(state, job_id)
        state.tables.workflows.update_hold(flow)
    elif (letter := delete_dead_letter(state, run_id)) is not None:
        notify_purged(state, run_id, letter.job.payload)


def _update_run_index(
    state: State, schedule_id: str, run_id: int, outcome: int, nominal_ms: int
) -> None:
    """Store a run's state in the run index, which has one record per occurrence. If an earlier run
    of the occurrence is retried, it replaces the later run there, unless that is still active."""
    record = state.tables.run_index.find(schedule_id, nominal_ms)
    active = state.tables.runs.get(schedule_id, ())
    if record is not None and (record.run_id == run_id or record.run_id not in active):
        record.run_id, record.state = run_id, outcome
        workflow = state.tables.workflows.by_id.get(run_id)
        record.is_workflow = workflow is not None
        if workflow is not None and workflow.logical is not None:
            record.start_ms, record.timezone = workflow.logical.start_ms, workflow.logical.timezone
        record.ended_ms = 0 if outcome == lifecycle.RUNNING else state.now_ms


def on_workflow_ended(state: State, workflow: Workflow, effects: Effects) -> None:
    """Record the end of a scheduled workflow, and start the schedule's follow-up job."""
    assert workflow.logical is not None
    on_run_ended(
        state, workflow.schedule_id, workflow.id, workflow.state, workflow.logical.nominal_ms
    )
    ledger = state.tables.ledgers.by_id.get(workflow.schedule_id)
    if ledger is not None and workflow.state == lifecycle.FAILED:
        interval = ledger.find_run(workflow.id, workflow.logical.nominal_ms)
        graph = state.tables.workflows.graphs.get(workflow.id)
        if interval and graph and (failed := unhandled_failures(state, workflow)):
            interval.reason = workflow.plans[failed[0]].id
    if workflow.undoes and (date := date_of_workflow(state, workflow)) is not None:
        outdate_users(state, date)
    links = state.tables.schedule_links.find(workflow.schedule_id)
    callback = links.on_success if workflow.state == lifecycle.COMPLETED else links.on_failure
    if callback is not None:
        status, reason = lifecycle.STATUS[workflow.state], end_reason(state, workflow) or None
        end = JobEnd(
            id=str(workflow.id),
            name=workflow.name,
            status=status,
            attempt=1,
            error_type=reason and status,
            error_message=reason,
            output=NULL,
        )
        start_callback(state, callback, encode_outcome(end), effects, workflow.logical)


def on_workflow_reopened(state: State, workflow: Workflow) -> None:
    """Count a retried workflow as an active run of its schedule again."""
    logical = workflow.logical
    assert logical is not None
    record_reopening(state, workflow.schedule_id, workflow.id, logical.nominal_ms, logical)
    if state.tables.ledgers.depends_on_past(workflow.schedule_id):
        state.schedules_freed[workflow.schedule_id] = None
    _update_run_index(
        state, workflow.schedule_id, workflow.id, lifecycle.RUNNING, logical.nominal_ms
    )


def catch_up_after_deletion(
    state: State, row: ScheduleRow, index: ScheduleRuns | None, ledger: Ledger | None
) -> None:
    """Restore the ledger of a schedule whose deletion is undone, and account for the runs that
    ended in between. If a run's outcome is no longer known, its record is dropped."""
    active, workflows = state.tables.runs.get(row.id, ()), state.tables.workflows.by_id
    for runs in _backfill_runs(row):
        for run_id in [each for each in runs.active if each not in active]:
            runs.count_end(
                run_id, workflows[run_id].state if run_id in workflows else lifecycle.CANCELLED
            )
    if ledger is not None:
        _catch_up_ledger(state, ledger)
        state.tables.ledgers.put(ledger)
    if index is None:
        return
    for record in index.records:
        if (workflow := workflows.get(record.run_id)) is not None:
            record.state, record.ended_ms = workflow.state, workflow.ended_ms
    index.records = [each for each in index.records if each.ended_ms or each.run_id in active]
    state.tables.run_index.put(index)


def _catch_up_ledger(state: State, ledger: Ledger) -> None:
    active = state.tables.runs.get(ledger.schedule_id, ())
    for each in (*ledger.unsettled, *ledger.intervals, *ledger.unplanned):
        if (workflow := state.tables.workflows.by_id.get(each.run_id)) is not None:
            each.state, each.ended_ms = workflow.state, workflow.ended_ms
        elif each.run_id in active:
            each.state, each.ended_ms = lifecycle.RUNNING, 0
        elif (letter := state.tables.dead.get(each.run_id)) is not None:
            each.state, each.ended_ms = lifecycle.FAILED, letter.finished_ms
        elif each.state == lifecycle.RUNNING:
            each.state, each.run_id, each.reason = MISSING, 0, UNRECORDED
    for each in ledger.unsettled:
        if each.state == lifecycle.COMPLETED and not each.is_stale:
            ledger.record_trimmed(each)
    ledger.unplanned = tuple(each for each in ledger.unplanned if each.run_id)
