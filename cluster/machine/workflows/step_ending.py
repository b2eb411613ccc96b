"""Ends a workflow step, and stores its outcome if another step or an undo needs it."""

from __future__ import annotations

import msgspec

from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.ending.outcome_json_for_dependents import JobEnd, encode_outcome
from cluster.machine.state import State
from cluster.machine.workflows.output_conditions import unmet
from cluster.machine.workflows.step_readiness import output_of
from cluster.machine.workflows.table import Workflow
from cluster.machine.workflows.which_failures_are_handled import BAD, unhandled

REASON_CHARACTERS_MAX = 500

TOO_LATE = "the workflow took longer than its timeout"
NULL = msgspec.Raw(b"null")


def end_step(state: State, flow: Workflow, place: int, after: int, reason: str) -> None:
    step = flow.steps[place]
    if flow.plans[place].wait is not None:
        state.tables.workflows.waits_no_more(flow, place)
    step.state, step.reason, step.ended_ms = after, reason[:REASON_CHARACTERS_MAX], state.now_ms
    if after == lifecycle.COMPLETED or step.done:
        flow.completions += 1
        step.order = flow.completions
    if not step.outcome and is_outcome_read(state, flow, place):
        job_end = JobEnd("", flow.plans[place].id, lifecycle.STATUS[after], 0, None, reason, NULL)
        step.outcome = encode_outcome(job_end)
    conditions = [
        edge.when
        for later in state.tables.workflows.graphs[flow.id].followers[place]
        for edge in flow.plans[later].after
        if edge.when is not None and edge.step == place
    ]
    if conditions:
        step.unmet = unmet(conditions, output_of(step))


def is_outcome_read(state: State, flow: Workflow, place: int) -> bool:
    """Return whether a later step or an undo reads this step's outcome."""
    return place in state.tables.workflows.graphs[flow.id].outcome_needed


def end_nested_workflow(state: State, flow: Workflow, place: int, payload: bytes) -> None:
    """End the step that stands for a nested workflow, according to how the nested steps ended."""
    ends = [edge.step for edge in flow.plans[place].after]
    bad = [step for step in ends if flow.steps[step].state in BAD]
    if bad and state.level >= LEVEL_9:
        bad = unhandled(flow, state.tables.workflows.graphs[flow.id], place)
    if bad:
        step, step_id = flow.steps[bad[0]], flow.plans[bad[0]].id
        status = lifecycle.STATUS[step.state]
        end_step(state, flow, place, step.state, f"step {step_id} {status}: {step.reason}")
    elif all(flow.steps[step].state == lifecycle.SKIPPED for step in ends):
        end_step(state, flow, place, lifecycle.SKIPPED, flow.steps[ends[0]].reason)
    else:
        complete(state, flow, place, payload)


def complete(state: State, flow: Workflow, place: int, output: bytes) -> None:
    """Complete a step that has no job, with this output."""
    job_end = JobEnd("", flow.plans[place].id, "completed", 0, None, None, msgspec.Raw(output))
    flow.steps[place].outcome = encode_outcome(job_end)
    end_step(state, flow, place, lifecycle.COMPLETED, "")
