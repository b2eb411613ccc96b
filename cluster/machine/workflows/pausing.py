"""Pauses and resumes workflows. A paused workflow submits no jobs until it is resumed or reaches
its deadline."""

from __future__ import annotations

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.workflows.advancing import advance, create_items, leave_queue
from cluster.machine.workflows.commands import PauseWorkflow
from cluster.machine.workflows.table import RUNNING, Workflow
from cluster.machine.workflows.wait_steps import arm_pause_deadline


@reduces(PauseWorkflow)
def pause_workflow(state: State, command: PauseWorkflow, effects: Effects) -> Steps[Result]:
    flow = state.tables.workflows.by_id.get(command.workflow_id)
    if flow is None:
        return Rejected.UNKNOWN_JOB
    if flow.state != RUNNING or flow.undoes:
        return Rejected.FINISHED
    leave_queue(state, flow)
    if command.paused:
        flow.paused_ms = flow.paused_ms or max(state.now_ms, 1)
        arm_pause_deadline(state, flow)
    else:
        flow.paused_ms = 0
        yield from start_held_steps(state, flow, effects)
    return DONE


def start_held_steps(state: State, flow: Workflow, effects: Effects) -> Steps[None]:
    """Start the steps and items that were held back by a pause or by old attempts that still
    ran."""
    if flow.state != RUNNING:
        return
    for place, step in enumerate(flow.steps):
        if step.state == RUNNING and flow.plans[place].is_group:
            yield from create_items(state, flow, place, effects)
    yield from advance(state, flow, effects)


def end_pause(state: State, flow: Workflow, effects: Effects) -> Steps[None]:
    """End the pause of a workflow that has reached its deadline, so that its waiting steps fail.
    This is a timer handler."""
    if flow.pause_ends_ms and flow.is_late(state.now_ms):
        flow.paused_ms = 0
        yield from start_held_steps(state, flow, effects)
