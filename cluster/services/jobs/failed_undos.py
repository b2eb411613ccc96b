"""Finds the dead letters that hold a failed undo.

The undo of a step runs inside its function, so that function is the dead letter. The undo of a call
or of a workflow's step is a job of its own.
"""

from collections.abc import Iterator
from itertools import batched
from typing import NamedTuple

from cluster.machine import views
from cluster.machine.reducers.attempts.failed_attempts import was_cut_short
from cluster.machine.reducers.journals.steps_kept_on_retry import has_unfinished_undo, may_owe_undos
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.loose_ends import UNDOING, LooseEnd

IDS_PER_YIELD = 1_000


class FailedUndo(NamedTuple):
    """`job_id` is the dead letter, and `owner_id` the function or workflow whose step remains."""

    job_id: int
    owner_id: int


def all_failed_undos(state: State) -> Iterator[FailedUndo | None]:
    """May yield an undo twice. Yields None between its steps, when the state may change."""
    tables = state.tables
    for row in [*tables.loose_ends.rows()]:
        yield from _of_loose_end(state, row)
        yield None
    for workflow_id in [*tables.workflows.with_failed_undo]:
        yield from _of_workflow(state, workflow_id)
        yield None
    functions = tables.functions.by_job
    candidates = [*functions] if len(functions) < len(tables.dead) else [*tables.dead]
    for job_ids in batched(candidates, IDS_PER_YIELD, strict=False):
        for job_id in filter(functions.__contains__, job_ids):
            yield from _of_function(state, job_id)
            yield None
        yield None


def failed_undos_about(state: State, job_id: int) -> Iterator[FailedUndo]:
    """Yields the failed undos of a function or workflow, or the undo that this dead letter is. May
    yield an undo twice."""
    tables = state.tables
    yield from _of_function(state, job_id)
    yield from _of_workflow(state, job_id)
    for row in tables.loose_ends.of_owner(job_id):
        yield from _of_loose_end(state, row)
    if job_id not in tables.dead:
        return
    for row in tables.loose_ends.rows():
        if row.kind == UNDOING and job_id in row.undo_ids:
            yield FailedUndo(job_id, row.owner_id)
    for workflow_id in tables.workflows.with_failed_undo:
        if job_id in _undo_ids(state, workflow_id):
            yield FailedUndo(job_id, workflow_id)


def _of_loose_end(state: State, row: LooseEnd) -> list[FailedUndo]:
    if row.kind != UNDOING:
        return []
    return [FailedUndo(each, row.owner_id) for each in row.undo_ids if each in state.tables.dead]


def _of_workflow(state: State, workflow_id: int) -> Iterator[FailedUndo]:
    """Also finds the undos that an earlier release stored without a loose end."""
    for job_id in _undo_ids(state, workflow_id):
        if job_id in state.tables.dead:
            yield FailedUndo(job_id, workflow_id)


def _undo_ids(state: State, workflow_id: int) -> list[int]:
    flow = state.tables.workflows.by_id.get(workflow_id)
    if flow is None:
        return []
    return [each for step in flow.steps for each in (step.undo_id, *step.undo_bad) if each]


def _of_function(state: State, job_id: int) -> Iterator[FailedUndo]:
    dead = state.tables.dead
    row = state.tables.functions.find(job_id)
    if row is None or job_id not in dead:
        return
    if has_unfinished_undo(row) or (may_owe_undos(row) and _has_ended_abruptly(state, job_id)):
        yield FailedUndo(job_id, job_id)
    if row.repair is not None:
        undo_ids = (each.job_id for each in row.repair.call_undos)
        yield from (FailedUndo(each, job_id) for each in undo_ids if each in dead)


def _has_ended_abruptly(state: State, job_id: int) -> bool:
    """An undo that hangs, crashes or is never reached leaves no record of a failure."""
    view = views.job(state, job_id)
    if view is None or not view.attempts:
        return False
    last = view.attempts[-1]
    return last.outcome == "lost" or was_cut_short(last.outcome, last.error_type)
