"""Steps that wait for an event or a time: no job exists and no slot is held meanwhile."""

from __future__ import annotations

from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State
from cluster.machine.workflows.step_ending import NULL, TOO_LATE, complete, end_step
from cluster.machine.workflows.table import AWAITED, PAUSE, Workflow, await_key


def begin_waiting(state: State, flow: Workflow, place: int) -> None:
    """Start a wait step. It ends at once if its event has already arrived or its time has
    passed."""
    wait, step = flow.plans[place].wait, flow.steps[place]
    assert wait is not None
    event = state.tables.events.by_name.get(wait.event) if wait.event else None
    if event is not None and event.expires_ms > state.now_ms:
        if wait.takes:
            state.tables.events.drop(event.name)
        complete(state, flow, place, event.payload)
        return
    due_ms = wait.until_ms or (state.now_ms + wait.limit_ms if wait.limit_ms else 0)
    step.due_ms = min(due_ms or flow.deadline_ms, flow.deadline_ms or due_ms)
    if step.due_ms and step.due_ms <= state.now_ms:
        end_timed_out_wait(state, flow, place)
        return
    state.tables.workflows.await_event(flow, place)
    if step.due_ms:
        state.timers.expire_key(AWAITED + await_key(flow.id, place), step.due_ms)


def end_timed_out_wait(state: State, flow: Workflow, place: int) -> None:
    wait = flow.plans[place].wait
    assert wait is not None
    if flow.is_late(state.now_ms):
        end_step(state, flow, place, lifecycle.FAILED, TOO_LATE)
    elif wait.event:
        reason = f"timeout: event {wait.event} did not come"
        end_step(state, flow, place, lifecycle.FAILED, reason)
    else:
        complete(state, flow, place, bytes(NULL))


def arm_pause_deadline(state: State, flow: Workflow) -> None:
    """Set a timer that ends a workflow's pause at its deadline."""
    if state.level >= LEVEL_9 and flow.pause_ends_ms:
        state.timers.expire_key(AWAITED + await_key(flow.id, PAUSE), flow.pause_ends_ms)
