"""Delivers events to waiting workflow steps and durable functions, and times out waiting steps."""

from msgspec.structs import replace

from cluster.machine.base.command_results import (
    DONE,
    EventAlreadyDelivered,
    EventDelivered,
    Rejected,
    Result,
)
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_9, LEVEL_10, LEVEL_12
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.reducers.durable.wakeups import deliver_event
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import keep_until_expiry
from cluster.machine.reducers.ledgers.lineage import may_release, record_received_event
from cluster.machine.reducers.ledgers.sent_events import record_sent_event, sender_of
from cluster.machine.reducers.ledgers.unmet_waits import on_event_sent
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.workflows import handled_events
from cluster.machine.reducers.workflows.advancing import advance
from cluster.machine.reducers.workflows.begun_steps import time_out_step
from cluster.machine.reducers.workflows.step_ending import complete_step
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import end_pause
from cluster.machine.reducers.workflows.wait_steps import begin_waiting, end_timed_out_wait
from cluster.machine.state import State
from cluster.machine.stored.hooks.commands import MakeRoomForEvent, PublishEvent, SendEvent
from cluster.machine.stored.hooks.rows import Event, EventOrigin
from cluster.machine.stored.hooks.tables import PREFIX as EVENT
from cluster.machine.stored.jobs.rows import RECEIPT_PREFIX, REQUEST
from cluster.machine.stored.jobs.tables.keys import KeyRecord
from cluster.machine.stored.workflows.commands import NameAwaitedEvent
from cluster.machine.stored.workflows.rows import RUNNING
from cluster.machine.stored.workflows.tables.workflows import PAUSE_INDEX, WAIT_TIMER_PREFIX

DELIVERIES_PER_YIELD = 500
OUTAGE_THRESHOLD_MS = (
    3_000  # A timer this late indicates an outage, during which no event could be sent.
)
OUTAGE_GRACE_MS = 60_000  # extra time for an event to arrive after an outage
# Prefix of an event's idempotency key. The bare key is used for the jobs that the event's rules
# create. Users' keys are printable, so they cannot collide with this prefix.


@reduces(SendEvent)
def send_event(state: State, command: SendEvent, effects: Effects) -> Yielding[Result]:
    if command.ttl_ms or state.level < LEVEL_10:
        origin = _origin(command)
        size = len(command.payload) + len(_types(command))
        rejection = yield from _make_room(state, command.name, size, origin)
        if rejection is not None:
            return rejection
    return (yield from _deliver(state, command, effects))


@reduces(PublishEvent)
def publish_event(state: State, command: PublishEvent, effects: Effects) -> Yielding[Result]:
    key = command.request_key
    if key and (earlier_result := stored_result(state, key, command.fingerprint)) is not None:
        return earlier_result
    result = yield from (_deliver if command.job_ids else send_event)(state, command, effects)
    if key and isinstance(result, EventDelivered):
        expires_ms = max(state.now_ms + command.request_ttl_ms, 1)
        receipt = KeyRecord(
            command.fingerprint,
            result.expires_ms,
            result.count,
            command.job_ids or None,
            expires_ms,
        )
        keep_until_expiry(state, REQUEST, RECEIPT_PREFIX + key, receipt)
    return result


def stored_result(
    state: State, key: str, fingerprint: int
) -> EventAlreadyDelivered | Rejected | None:
    """Return the stored result for this idempotency key, a rejection if the key was used for a
    different request, or None. In the stored receipt, `first` holds the event's expiry time."""
    requests = state.tables.requests
    receipt = requests.get(RECEIPT_PREFIX + key)
    if any(each and each.fingerprint != fingerprint for each in (receipt, requests.get(key))):
        return Rejected.KEY_MISMATCH
    if receipt is None:
        return None
    return EventAlreadyDelivered(receipt.count, receipt.first, receipt.ids or [])


@reduces(MakeRoomForEvent)
def make_room(state: State, command: MakeRoomForEvent, effects: Effects) -> Yielding[Result]:
    return (yield from _make_room(state, command.name, command.payload_bytes)) or DONE


def has_room(state: State, name: str, payload_bytes: int) -> bool:
    """Return whether an event can be kept without dropping another one."""
    return state.tables.events.has_room(state, name, payload_bytes) and (
        state.level < LEVEL_12 or retention.has_room(state, name, payload_bytes)
    )


def _make_room(
    state: State, name: str, payload_bytes: int, origin: EventOrigin | None = None
) -> Yielding[Rejected | None]:
    fits = state.tables.events.has_room(state, name, payload_bytes)
    if state.level < LEVEL_12:
        return None if fits else Rejected.FULL
    # An event that a step consumes is not kept.
    is_kept = fits or not _receivers(state, name, origin)[1]
    evictions = 0
    while True:
        rejection: Rejected | None = Rejected.FULL
        if not is_kept or state.tables.events.has_room(state, name, payload_bytes):
            rejection = yield from retention.make_room(state, name, payload_bytes)
        if rejection in (None, Rejected.BACKLOG_FULL) or not handled_events.evict_one(state, name):
            return rejection
        evictions += 1
        if evictions % retention.EVICTIONS_PER_YIELD == 0:
            yield


def _origin(command: SendEvent) -> EventOrigin | None:
    return command.origin if isinstance(command, PublishEvent) else None


def _types(command: SendEvent) -> str:
    return command.types if isinstance(command, PublishEvent) else ""


def _deliver(state: State, command: SendEvent, effects: Effects) -> Yielding[Result]:
    events, name = state.tables.events, command.name
    origin = _origin(command)
    sent_by = command.sent_by if isinstance(command, PublishEvent) else ""
    row = Event(
        name=name,
        payload=command.payload,
        sent_ms=state.now_ms,
        expires_ms=state.now_ms + command.ttl_ms,
        origin=origin,
        sent_by=sent_by,
    )
    if state.level >= LEVEL_18:
        outlasts_ttl = isinstance(command, PublishEvent) and command.outlasts_ttl
        row = replace(row, before_job=state.next_job_id, outlasts_ttl=outlasts_ttl)
    if types := _types(command):
        row = replace(row, types=types)
    waiting, is_consumed = _receivers(state, name, origin)
    if is_consumed:
        events.drop(name)
    elif command.ttl_ms:
        has_jobs = isinstance(command, PublishEvent) and command.job_ids
        mark = handled_events.mark_for(state, name, row.size) if has_jobs else None
        if (old := events.by_name.get(name)) is not None:
            state.timers.forget_key(EVENT + name, old.expires_ms)
        events.put(row)
        if mark is not None:
            events.handled.put(mark)
        state.timers.expire_key(EVENT + name, row.expires_ms)
    record_sent_event(state, row, is_kept=command.ttl_ms > 0 and not is_consumed)
    for count, (workflow_id, step_index) in enumerate(waiting, 1):
        if count % DELIVERIES_PER_YIELD == 0:
            yield
        flow = state.tables.workflows.by_id.get(workflow_id)
        if flow is None or flow.steps[step_index].state != RUNNING:
            continue  # An earlier delivery in this loop has ended the step.
        record_received_event(state, flow, row)
        flow.steps[step_index].sent_by = sent_by
        complete_step(state, flow, step_index, command.payload, row.types)
        yield from advance(state, flow, effects, step_index)
    if (sender := sender_of(state, row)) is not None or origin is None:
        on_event_sent(state, sender, name)
    retained_event = row
    if is_consumed and state.level >= LEVEL_12 and not retention.is_topic_awaited(state, name):
        # `Events` does not limit consumed events, so they must not fill the backlogs for their ttl
        # unless functions want them, too. They are still kept while there is room.
        retained_event = replace(row, expires_ms=state.now_ms)
    delivered = yield from deliver_event(state, retained_event, command.ttl_ms, effects)
    return EventDelivered(len(waiting) + delivered, row.expires_ms)


def _receivers(
    state: State, name: str, origin: EventOrigin | None = None
) -> tuple[list[tuple[int, int]], bool]:
    """Return the steps that an event reaches, and whether one of them consumes it. Among the
    consuming steps, only the one that has waited longest gets the event."""
    by_id, receivers, consumers = state.tables.workflows.by_id, [], []
    for workflow_id, step_index in state.tables.workflows.waiting_for(name):
        flow = by_id[workflow_id]
        if not may_release(state, flow, origin):
            continue
        wait = flow.plans[step_index].wait
        if wait is not None and wait.takes:
            consumers.append((flow.steps[step_index].started_ms, workflow_id, step_index))
        else:
            receivers.append((workflow_id, step_index))
    if consumers:
        receivers.append(min(consumers)[1:])
    return receivers, bool(consumers)


@reduces(NameAwaitedEvent)
def name_event(state: State, command: NameAwaitedEvent, effects: Effects) -> Yielding[Result]:
    table, index = state.tables.workflows, command.step_index
    flow = table.by_id.get(command.workflow_id)
    if flow is None or not 0 <= index < len(flow.steps) or flow.steps[index].state != RUNNING:
        return DONE
    if (wait := flow.plans[index].wait) is not None and wait.event == command.old:
        table.stop_awaiting(flow, index)
        plan = replace(flow.plans[index], wait=replace(wait, event=command.new))
        table.set_plans(flow, (*flow.plans[:index], plan, *flow.plans[index + 1 :]))
        begin_waiting(state, flow, index)
        yield from advance(state, flow, effects, index)
    return DONE


def expire_wait(state: State, key: str, due_ms: int, effects: Effects) -> Yielding[None]:
    """End a step's wait or a workflow's pause, or time out a step that has an undo, unless the
    timer is out of date. This is a timer handler."""
    workflow_id, step_index = map(int, key.split("/"))
    flow = state.tables.workflows.by_id.get(workflow_id)
    if step_index == PAUSE_INDEX:
        if flow is not None and state.level >= LEVEL_9:
            yield from end_pause(state, flow, effects)
        return
    # A rerun may have given the workflow a smaller graph.
    if flow is None or step_index >= len(flow.plans):
        return
    plan = flow.plans[step_index]
    step = flow.steps[step_index]
    if step.state != RUNNING or key_bucket(step.due_ms) != due_ms:
        return
    if plan.wait is None:
        yield from time_out_step(state, flow, step_index, effects)
        return
    if plan.wait.event and state.now_ms - step.due_ms > OUTAGE_THRESHOLD_MS:
        step.due_ms = state.now_ms + OUTAGE_GRACE_MS
        state.timers.expire_key(WAIT_TIMER_PREFIX + key, step.due_ms)
        return
    end_timed_out_wait(state, flow, step_index)
    yield from advance(state, flow, effects, step_index)
