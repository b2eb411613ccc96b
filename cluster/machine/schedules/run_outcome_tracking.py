"""Keeps a schedule's recent outcomes, run index and backfill progress in step with its runs."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from cluster.machine.base.feature_levels import LEVEL_9
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.ending.outcome_json_for_dependents import JobEnd, encode_outcome
from cluster.machine.jobs.links.dependencies_and_callbacks import start_callback
from cluster.machine.schedules.recent_history import record_outcome
from cluster.machine.schedules.runs_by_occurrence import ScheduleRuns
from cluster.machine.state import State
from cluster.machine.tables import BackfillRuns, ScheduleRow
from cluster.machine.workflows.table import Workflow
from cluster.machine.workflows.views import end_reason

NULL = msgspec.Raw(b"null")


def overlapping_runs(state: State, row: ScheduleRow) -> Collection[int]:
    """Return the active runs that the overlap policy counts. Those are all runs except the runs of
    backfills with their own limit, and finished workflows that were rerun."""
    runs: Collection[int] = state.tables.runs.get(row.id, ())
    if runs and (workflows := state.tables.workflows.by_id):
        runs = [each for each in runs if each not in workflows or not workflows[each].was_reopened]
    if not runs or row.waiting is None:
        return runs
    exempt_runs = [each.active for each in _backfill_runs(row) if each.max_parallel and each.active]
    return set(runs).difference(*exempt_runs) if exempt_runs else runs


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
    keeps_success = state.level >= LEVEL_9
    record_outcome(row, run_id, outcome, nominal_ms, state.now_ms, keeps_success=keeps_success)
    if schedule_id in state.tables.run_index.by_id:
        _update_run_index(state, schedule_id, run_id, outcome, nominal_ms)
    if row.waiting is not None:
        for runs in _backfill_runs(row):
            runs.count_end(run_id, outcome)
        state.schedules_freed[schedule_id] = None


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
    links = state.tables.schedule_links.find(workflow.schedule_id)
    callback = links.on_success if workflow.state == lifecycle.COMPLETED else links.on_failure
    if callback is not None:
        status, reason = lifecycle.STATUS[workflow.state], end_reason(state, workflow) or None
        end = JobEnd(str(workflow.id), workflow.name, status, 1, reason and status, reason, NULL)
        start_callback(state, callback, encode_outcome(end), effects, workflow.logical)


def on_workflow_reopened(state: State, workflow: Workflow) -> None:
    """Count a retried workflow as an active run of its schedule again."""
    assert workflow.logical is not None
    state.tables.add_run(workflow.schedule_id, workflow.id)
    _update_run_index(
        state, workflow.schedule_id, workflow.id, lifecycle.RUNNING, workflow.logical.nominal_ms
    )


def catch_up_after_deletion(state: State, row: ScheduleRow, index: ScheduleRuns | None) -> None:
    """Restore the run index of a schedule whose deletion is undone, and account for the runs that
    ended in between. If a run's outcome is no longer known, its record is dropped."""
    active, workflows = state.tables.runs.get(row.id, ()), state.tables.workflows.by_id
    for runs in _backfill_runs(row):
        for run_id in [each for each in runs.active if each not in active]:
            runs.count_end(
                run_id, workflows[run_id].state if run_id in workflows else lifecycle.CANCELLED
            )
    if index is None:
        return
    for record in index.records:
        if (workflow := workflows.get(record.run_id)) is not None:
            record.state, record.ended_ms = workflow.state, workflow.ended_ms
    index.records = [each for each in index.records if each.ended_ms or each.run_id in active]
    state.tables.run_index.put(index)
