"""Tells a worker whether a new function may belong to work that release 0.3.0 has started."""

from __future__ import annotations

from cluster.machine.durable.child_call_table import CALLS
from cluster.machine.state import State
from cluster.machine.workflows.table import WORKFLOWS
from quorate.wire.durable import decision_name
from quorate.wire.durable_values import NOT_PATCHED, RELEASE_0_3

NOT_OF_0_3 = decision_name(RELEASE_0_3, NOT_PATCHED)


def has_known_origin(state: State, job_id: int) -> bool:
    """Return False if the job is a step of a workflow, because a workflow does not record its
    release, or if one of the job's callers may have begun under release 0.3.0."""
    watchers = state.tables.watched.of(job_id)
    if any(each.kind == WORKFLOWS for each in watchers):
        return False
    return all(_has_begun_later(state, each.id) for each in watchers if each.kind == CALLS)


def _has_begun_later(state: State, job_id: int) -> bool:
    row = state.tables.functions.find(job_id)
    return row is not None and any(each.name == NOT_OF_0_3 for each in row.records)
