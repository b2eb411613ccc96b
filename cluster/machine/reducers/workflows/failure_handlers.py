"""Decides when a workflow's failure handler runs, and tells it what has failed.

From level 19 on, a handler is a teardown without setups that follows the last steps of its
workflow. So it runs once, after all other steps and before the undos, and hides no failure.
"""

from collections.abc import Iterator
from itertools import islice

from msgspec import Raw, json

from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    outcome_status,
    split_outcome,
)
from cluster.machine.reducers.workflows.which_failures_are_handled import (
    TIMEOUT_REASON,
    unhandled_failures,
    with_late_steps_failed,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import Workflow

FAILURES_MAX = 100  # in a handler's payload


def skip_reason(state: State, flow: Workflow, handler: int) -> str:
    """Return why a handler does not run, or "". The steps before it must have ended."""
    if flow.cancelled is not None:
        return "the workflow was cancelled"
    owner = state.tables.workflows.graphs[flow.id].owners[handler]
    return "" if unhandled_failures(state, flow, owner) else "the workflow has not failed"


def failures_json(state: State, flow: Workflow, handler: int) -> bytes:
    """Return the outcomes of the steps that have failed the handler's workflow, by step id."""
    owner = state.tables.workflows.graphs[flow.id].owners[handler]
    prefix = f"{flow.plans[owner].id}." if owner >= 0 else ""
    failed = islice(_failed_steps(state, flow, owner), FAILURES_MAX)
    late = with_late_steps_failed(state, flow)
    return json.encode({flow.plans[n].id.removeprefix(prefix): _outcome(late, n) for n in failed})


def _failed_steps(state: State, flow: Workflow, owner: int) -> Iterator[int]:
    """Yield the unhandled failures. A nested workflow stands for the failures inside it."""
    for step_index in unhandled_failures(state, flow, owner):
        is_nested = flow.plans[step_index].is_whole
        inner = [*_failed_steps(state, flow, step_index)] if is_nested else []
        yield from inner or [step_index]


def _outcome(flow: Workflow, step_index: int) -> Raw:
    """A step without a job, or one that has failed by a mark or a timeout, has only a reason."""
    step = flow.steps[step_index]
    status = lifecycle.STATUS[step.state]
    outcome = split_outcome(bytes(step.outcome))[0]
    if outcome_status(outcome) != status:
        name = flow.plans[step_index].id
        outcome = encode_outcome(
            JobEnd(
                id="",
                name=name,
                status=status,
                attempt=0,
                error_type="deadline" if step.reason == TIMEOUT_REASON else None,
                error_message=step.reason,
                output=Raw(b"null"),
            )
        )
    return Raw(outcome)
