"""The audit views of durable functions, and their deletion with a tenant."""

from collections.abc import Iterator
from typing import Any

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.effects import Effects
from cluster.machine.reducers.durable.views import questions
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.durable.resource_type import FUNCTION_TYPE, QUESTION_TYPE
from cluster.machine.stored.durable.tables.event_backlogs import (
    AwaitedTopics,
    Backlogs,
    DroppedTopics,
    WorkflowTopics,
)
from cluster.machine.stored.durable.tables.functions import PastEvents
from cluster.machine.stored.durable.tables.questions import Questions
from cluster.machine.stored.durable.tables.streamed_calls import StreamedCalls


@tenant_deletion(FUNCTION_TYPE)
def _delete_function_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's stored events, streamed calls and loose ends. Its functions are deleted
    with their jobs."""
    state.tables[AwaitedTopics].drop(tenant)
    state.tables[WorkflowTopics].drop(tenant)
    state.tables[DroppedTopics].drop(tenant)
    for events in (state.tables[PastEvents], state.tables[Backlogs]):
        for name in [name for name in events.by_name if name.startswith(f"{tenant}.")]:
            events.drop(name)
            yield
    streamed_calls = state.tables[StreamedCalls]
    for row in [each for each in streamed_calls.rows() if each.queue.startswith(f"{tenant}.")]:
        # A job that still exists was moved out of the tenant's queues.
        if row.job_id not in state.tables.jobs:
            streamed_calls.drop(row.job_id)
        yield
    for loose_end in [*state.tables.loose_ends.rows()]:
        if loose_end.queue.startswith(f"{tenant}.") and loose_end.job_id not in state.tables.jobs:
            state.tables.loose_ends.drop(loose_end.job_id)
        yield


@audit_view(QUESTION_TYPE)
def _describe_question(state: State, command: Any) -> tuple[str, Any]:
    row = questions(state).find(command.question_id)
    summary = row and {"job": row.job_id, "queue": row.queue, "end": row.end, "by": row.by}
    return f"question {command.question_id}", summary


@tenant_deletion(QUESTION_TYPE)
def _delete_question_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete a tenant's ended questions. Its open ones have ended with their jobs."""
    if state.level >= LEVEL_12:
        ended = state.tables[Questions].ended
        for row in [row for row in ended.values() if row.queue.startswith(f"{tenant}.")]:
            del ended[row.id]
            yield
