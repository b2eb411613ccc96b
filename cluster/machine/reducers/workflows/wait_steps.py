"""Steps that wait for an event or a time: no job exists and no slot is held meanwhile."""

from cluster.machine.base.feature_levels import LEVEL_15, LEVEL_18
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.reducers.ledgers.lineage import (
    date_of_workflow,
    may_release,
    record_received_event,
)
from cluster.machine.reducers.ledgers.sent_events import awaited_names, dated_waits, recorded_event
from cluster.machine.reducers.ledgers.unmet_waits import assume_sensors, record_wait
from cluster.machine.reducers.workflows.expected_events import is_sent_during
from cluster.machine.reducers.workflows.step_ending import NULL, complete_step, end_step
from cluster.machine.reducers.workflows.which_failures_are_handled import TIMEOUT_REASON
from cluster.machine.state import State
from cluster.machine.stored.hooks.rows import Event
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import UnmetWait
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import (
    PAUSE_INDEX,
    WAIT_TIMER_PREFIX,
    wait_timer_key,
)


def begin_waiting(state: State, flow: Workflow, step_index: int) -> None:
    """Start a wait step. It ends at once if its event has already arrived or its time has
    passed."""
    wait, step = flow.plans[step_index].wait, flow.steps[step_index]
    assert wait is not None
    event = _earlier_event(state, flow, step_index, wait.event) if wait.event else None
    if event is not None and may_release(state, flow, event.origin):
        if wait.takes:
            state.tables.events.drop(event.name)
        record_received_event(state, flow, event)
        step.sent_by = event.sent_by
        complete_step(state, flow, step_index, bytes(event.payload), event.types)
        return
    if wait.event and "{{" not in wait.event:  # The leader fills in the date first.
        _record_unmet(state, flow, step_index, wait.event)
    due_ms = wait.until_ms or (state.now_ms + wait.limit_ms if wait.limit_ms else 0)
    step.due_ms = min(due_ms or flow.deadline_ms, flow.deadline_ms or due_ms)
    if step.due_ms and step.due_ms <= state.now_ms:
        end_timed_out_wait(state, flow, step_index)
        return
    state.tables.workflows.await_event(flow, step_index)
    if step.due_ms:
        state.timers.expire_key(
            WAIT_TIMER_PREFIX + wait_timer_key(flow.id, step_index), step.due_ms
        )


def record_bypassed_wait(state: State, flow: Workflow, step_index: int, name: str) -> None:
    """Record what a step would have waited for. Call this before the step is marked. `name` is the
    step's event if the step has not begun to wait for it."""
    if state.level < LEVEL_15 or (date := date_of_workflow(state, flow)) is None:
        return
    if flow.plans[step_index].wait is None:
        if not flow.steps[step_index].started_ms:
            assume_sensors(state, date)
    elif name:
        event = _earlier_event(state, flow, step_index, name)
        if event is not None and may_release(state, flow, event.origin):
            record_received_event(state, flow, event)
        else:
            _record_unmet(state, flow, step_index, name)


def _record_unmet(state: State, flow: Workflow, step_index: int, name: str) -> None:
    if state.level >= LEVEL_15 and (date := date_of_workflow(state, flow)):
        is_dated = flow.plans[step_index].id in dated_waits(state, flow.schedule_id)
        record_wait(state, date, UnmetWait(event=name, is_dated=is_dated))


def _earlier_event(state: State, flow: Workflow, step_index: int, name: str) -> Event | None:
    """Return the kept event that a step waits for, or else the record in its producer's ledger."""
    plan = flow.plans[step_index]
    assert plan.wait is not None
    event = state.tables.events.by_name.get(name)
    if event is not None:
        is_new = is_sent_during(event, flow)
        if event.expires_ms > state.now_ms and not event.is_overdue:
            return event if is_new or not _needs_new_event(state, flow, plan) else None
        if is_new and event.outlasts_ttl:
            return event
    date = date_of_workflow(state, flow)
    if date is None or plan.wait.takes or plan.id not in dated_waits(state, flow.schedule_id):
        return None
    is_repeat = date[1].backfill_id > 0 or date[1].was_reopened
    return recorded_event(state, name, date[1], is_repeat=is_repeat)


def _needs_new_event(state: State, flow: Workflow, plan: StepPlan) -> bool:
    """Return whether the step ignores the events from before its run. A schedule's step does if all
    runs wait for the same name, unless it consumes the event."""
    assert plan.wait is not None
    if not flow.schedule_id or plan.wait.takes or state.level < LEVEL_18:
        return plan.needs_new_event
    is_constant = awaited_names(state, flow.schedule_id).get(plan.id) == plan.wait.event
    return is_constant or plan.needs_new_event


def end_timed_out_wait(state: State, flow: Workflow, step_index: int) -> None:
    wait = flow.plans[step_index].wait
    assert wait is not None
    if flow.is_late(state.now_ms):
        end_step(state, flow, step_index, lifecycle.FAILED, TIMEOUT_REASON)
    elif wait.event:
        reason = f"timeout: event {wait.event} did not come"
        end_step(state, flow, step_index, lifecycle.FAILED, reason)
    else:
        complete_step(state, flow, step_index, bytes(NULL))


def arm_pause_deadline(state: State, flow: Workflow) -> None:
    """Set a timer that ends a workflow's pause at its deadline."""
    if state.level >= LEVEL_9 and flow.pause_ends_ms:
        state.timers.expire_key(
            WAIT_TIMER_PREFIX + wait_timer_key(flow.id, PAUSE_INDEX), flow.pause_ends_ms
        )
