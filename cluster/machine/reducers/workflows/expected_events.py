"""Keeps an event beyond the default ttl for the runs that existed when it was sent.

The event stays in `Events`, within that table's limits, until each of these runs has received it or
has ended. Only an event with `outlasts_ttl` is kept, which exists from feature level 18 on.
"""

from msgspec.structs import replace

from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.hooks.rows import Event
from cluster.machine.stored.hooks.tables import PREFIX
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import Workflow

RECHECK_MS = 3_600_000  # for an event whose ttl has passed
FAILED_RUN_MS = 7 * 86_400_000  # how long a failed run keeps its events for a retry


def is_sent_during(event: Event, flow: Workflow) -> bool:
    return (event.sent_ms, event.before_job) > (flow.created_ms, flow.id)


def is_expected(state: State, event: Event) -> bool:
    """Return whether a run from before the event has yet to receive it."""
    if not event.outlasts_ttl:
        return False
    table = state.tables.workflows
    for workflow_id, step_index in table.waits.steps_for(event.name):
        flow = table.by_id[workflow_id]
        is_received = flow.steps[step_index].state == lifecycle.COMPLETED
        if not is_received and is_sent_during(event, flow) and _may_continue(state, flow):
            return True
    return False


def _may_continue(state: State, flow: Workflow) -> bool:
    if flow.state == lifecycle.FAILED:
        return state.now_ms < flow.ended_ms + FAILED_RUN_MS
    return flow.state == lifecycle.RUNNING


def expire_event(state: State, name: str, due_ms: int, effects: Effects) -> None:
    """Drop an event whose ttl has passed, unless a run expects it. This is a timer handler."""
    events = state.tables.events
    event = events.by_name.get(name)
    if event is None or event.expires_ms > due_ms:
        return
    if is_expected(state, event):
        recheck_ms = state.now_ms + RECHECK_MS
        events.put(replace(event, expires_ms=recheck_ms, is_overdue=True))
        state.timers.expire_key(PREFIX + name, recheck_ms)
    else:
        events.drop(name)
