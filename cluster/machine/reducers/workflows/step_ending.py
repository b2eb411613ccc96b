"""Ends a workflow step, and stores its outcome if another step or an undo needs it."""

import msgspec

from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import JobEnd, encode_outcome
from cluster.machine.reducers.workflows.step_contracts import note_event
from cluster.machine.reducers.workflows.step_readiness import output_of
from cluster.machine.reducers.workflows.which_failures_are_handled import (
    FAILED_STATES,
    failure_of,
    unhandled_failures,
    with_late_steps_failed,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.output_conditions import unmet_conditions
from cluster.machine.stored.workflows.rows import Workflow

REASON_CHARACTERS_MAX = 500

NULL = msgspec.Raw(b"null")


def end_step(state: State, flow: Workflow, step_index: int, state_after: int, reason: str) -> None:
    step = flow.steps[step_index]
    if flow.plans[step_index].wait is not None:
        state.tables.workflows.stop_awaiting(flow, step_index)
        if state.tables.applications.by_name and is_outcome_read(state, flow, step_index):
            note_event(state, flow, step)
    else:
        step.due_ms = 0
    step.state, step.reason, step.ended_ms = (
        state_after,
        reason[:REASON_CHARACTERS_MAX],
        state.now_ms,
    )
    if state_after == lifecycle.COMPLETED or step.has_items_to_undo:
        flow.completions += 1
        step.order = flow.completions
    if not step.outcome and is_outcome_read(state, flow, step_index):
        job_end = JobEnd(
            id="",
            name=flow.plans[step_index].id,
            status=lifecycle.STATUS[state_after],
            attempt=0,
            error_type=None,
            error_message=reason,
            output=NULL,
        )
        step.outcome = encode_outcome(job_end)
    if step.outcome:
        state.tables.warm.note_workflow(flow.id)
    note_unmet_conditions(state, flow, step_index)


def note_unmet_conditions(state: State, flow: Workflow, step_index: int) -> None:
    step = flow.steps[step_index]
    conditions = [
        edge.when
        for dependent in state.tables.workflows.graphs[flow.id].followers[step_index]
        for edge in flow.plans[dependent].after
        if edge.when is not None and edge.step == step_index
    ]
    if conditions:
        step.unmet = unmet_conditions(conditions, output_of(step))


def is_outcome_read(state: State, flow: Workflow, step_index: int) -> bool:
    """Return whether a later step or an undo reads this step's outcome."""
    return step_index in state.tables.workflows.graphs[flow.id].outcome_needed


def end_nested_workflow(
    state: State, flow: Workflow, step_index: int, payload: bytes, types: str
) -> None:
    """End the step that stands for a nested workflow, according to how the nested steps ended."""
    nested_steps = [edge.step for edge in flow.plans[step_index].after]
    steps = with_late_steps_failed(state, flow).steps
    failed_steps = [step for step in nested_steps if steps[step].state in FAILED_STATES]
    if failed_steps and state.level >= LEVEL_9:
        failed_steps = unhandled_failures(state, flow, step_index)
    if failed_steps:
        end_step(state, flow, step_index, *failure_of(state, flow, failed_steps[0]))
    elif all(flow.steps[step].state == lifecycle.SKIPPED for step in nested_steps):
        end_step(state, flow, step_index, lifecycle.SKIPPED, flow.steps[nested_steps[0]].reason)
    else:
        complete_step(state, flow, step_index, payload, types)


def complete_step(
    state: State, flow: Workflow, step_index: int, output: bytes, types: str = ""
) -> None:
    """Complete a step that has no job, with this output and its types."""
    name = flow.plans[step_index].id
    job_end = JobEnd(
        id="",
        name=name,
        status="completed",
        attempt=0,
        error_type=None,
        error_message=None,
        output=msgspec.Raw(output),
        output_types=types,
    )
    flow.steps[step_index].outcome = encode_outcome(job_end)
    end_step(state, flow, step_index, lifecycle.COMPLETED, "")
    state.note_built(len(output))
