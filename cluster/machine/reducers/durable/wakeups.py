"""Ends the waits of durable functions, delivers events, and resumes suspended functions."""

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_12, LEVEL_14, LEVEL_15, LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.attempts.failed_attempts import make_due_now
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import RECEIVED, Function, Record, Wait
from cluster.machine.stored.durable.tables.event_backlogs import Backlogs
from cluster.machine.stored.durable.tables.functions import (
    PAST_EVENT_PREFIX,
    Functions,
    PastEvent,
    PastEvents,
)
from cluster.machine.stored.hooks.rows import Event
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workers.capability_labels import TYPES_LABEL
from cluster.machine.tables import Job

DELIVERIES_PER_YIELD = 500


def durable_functions(state: State) -> Functions:
    return state.tables.functions


def end_wait(
    state: State,
    row: Function,
    wait: Wait,
    kind: int,
    value: ColdBytes,
    effects: Effects,
    event: str = "",
    event_number: int = 0,
    sent_by: str = "",
    types: str = "",
) -> None:
    """End a wait with a record. Notify the function's worker if the job is running, or make the job
    due if the function has suspended."""
    table, job = durable_functions(state), state.mutable_job(row.job_id)
    took_ms = max(state.now_ms - wait.opened_ms, 0)
    attempt = 0 if job is None else job.attempt
    table.close(row, wait)
    table.add(
        row,
        Record(
            wait.name,
            kind,
            value,
            wait.began,
            state.now_ms,
            took_ms,
            attempt,
            event,
            event_number,
            sent_by,
            types,
        ),
    )
    if job is None:
        return
    if job.state == lifecycle.RUNNING:
        effects.functions_woken.append((job.worker_id, job.id, job.attempt))
    elif job.state == lifecycle.RETRYING and table.is_suspended(job.id, job.attempt):
        make_due_now(state, job, effects)


def may_replay_early(state: State, job: Job) -> bool:
    """Return whether a function is suspended in a wait that a new release may have changed."""
    table = durable_functions(state)
    if job.state != lifecycle.RETRYING or not table.is_suspended(job.id, job.attempt):
        return False
    if job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        return False
    if state.level >= LEVEL_15:
        return True
    return not may_expire(job) and any(not wait.awaited_job for wait in table.by_job[job.id].waits)


def may_expire(job: Job) -> bool:
    """Return whether a queue timeout could end the job while it waits for a replay."""
    return job.extra is not None and bool(job.extra.expires_at_ms)


def deliver_event(state: State, event: Event, ttl_ms: int, effects: Effects) -> Yielding[int]:
    """Deliver an event to the functions that wait for it, and keep it for later waits. Return the
    number of functions that received it."""
    if state.level < LEVEL_10:
        return 0
    events, delivered = state.tables[PastEvents], 0
    past_event = PastEvent(
        name=event.name,
        number=events.next_number(),
        payload=event.payload,
        before_job=state.next_job_id,
        expires_ms=event.expires_ms,
        sent_by=event.sent_by,
        types=event.types,
    )
    if ttl_ms and state.level >= LEVEL_12:
        retention.append_event(state, past_event)
    elif ttl_ms:
        events.put(past_event)
        state.timers.expire_key(PAST_EVENT_PREFIX + event.name, event.expires_ms)
    for count, row in enumerate(durable_functions(state).waiting_for(event.name), 1):
        if count % DELIVERIES_PER_YIELD == 0:
            yield
        waits = durable_functions(state).waits_for_event(row, event.name)
        wait = next((each for each in waits if not each.due_ms or state.now_ms < each.due_ms), None)
        if wait is not None:
            take_event(state, row, wait, past_event, effects)
            delivered += 1
    return delivered


def next_event(state: State, row: Function, name: str) -> PastEvent | None:
    """Return the first kept event of this name that the function is entitled to and has not
    received."""
    number = (row.event_positions or {}).get(name, 0)
    if state.level < LEVEL_12:
        return state.tables[PastEvents].after(name, number, row.job_id)
    backlog = state.tables[Backlogs].by_name.get(name)
    return None if backlog is None else backlog.after(number, row.job_id)


def take_event(state: State, row: Function, wait: Wait, event: PastEvent, effects: Effects) -> None:
    row.event_positions = {**(row.event_positions or {}), event.name: event.number}
    if state.level >= LEVEL_14:
        row.awaited = row.awaited or {}
        row.awaited[event.number] = wait.events
    retention.record_read(state, row.job_id, event.name, event.number)
    name = next(name for name in wait.events if name == event.name)  # Share one string object.
    types = event.types if wait.takes_types and _may_get_types(state, row.job_id) else ""
    end_wait(
        state, row, wait, RECEIVED, event.payload, effects, name, event.number, event.sent_by, types
    )


def _may_get_types(state: State, job_id: int) -> bool:
    """The function may have moved to a worker that reads plain JSON since it began to wait."""
    job = state.tables.jobs.get(job_id)
    return job is None or job.state != lifecycle.RUNNING or restores_types(state, job)


def restores_types(state: State, job: Job) -> bool:
    """Return whether the worker of a running job gets the types of values."""
    worker = state.tables.workers.get(job.worker_id)
    return state.level >= LEVEL_19 and worker is not None and TYPES_LABEL in worker.spec.labels


def drop_expired_events(state: State, name: str, due_ms: int, effects: Effects) -> None:
    """Drop the expired events of this name. This is a timer handler."""
    state.tables[PastEvents].expire(name, due_ms)
