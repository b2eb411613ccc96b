"""Delivers the events and the answers to questions that a failover has lost."""

from msgspec.structs import replace

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.durable.step_and_wait_reducers import apply_answer
from cluster.machine.reducers.workflows.event_delivery import publish_event, stored_result
from cluster.machine.state import State
from cluster.machine.stored.hooks.rows import Event
from cluster.machine.stored.hooks.tables import PREFIX as EVENT
from cluster.machine.stored.imports.commands import LostAnswer, LostEvent
from quorate.wire.lost_work import Refusal


def deliver_answer(state: State, lost: LostAnswer, effects: Effects) -> Refusal | None:
    question = state.tables.functions.questions.find(lost.answer.question_id)
    if question is None or question.job_id != lost.job_id:
        return "no_question"
    is_refused = isinstance(apply_answer(state, lost.answer, effects), Rejected)
    return "no_question" if is_refused else None


def deliver_event(state: State, lost: LostEvent, effects: Effects) -> Yielding[Refusal | None]:
    """Send the event for the rest of its ttl, unless its sender has repeated it. No rule starts a
    job, because those jobs are imported themselves."""
    event, events = lost.event, state.tables.events
    if event.request_key:
        earlier = stored_result(state, event.request_key, event.fingerprint)
        if earlier is not None:
            return "request_key_reused" if isinstance(earlier, Rejected) else None
    # Even after its ttl, an event is kept for the functions that have not reached their wait.
    ttl_ms = event.ttl_ms and max(min(lost.sent_ms - state.now_ms, 0) + event.ttl_ms, 1)
    before = events.by_name.get(event.name)
    result = yield from publish_event(state, replace(event, ttl_ms=ttl_ms), effects)
    if isinstance(result, Rejected):
        return "no_room"
    kept = events.by_name.get(event.name)
    if kept is not None and kept is not before:
        _keep_newest(state, before, replace(kept, sent_ms=min(lost.sent_ms, state.now_ms)))
    return None


def _keep_newest(state: State, before: Event | None, imported: Event) -> None:
    """A workflow step gets the last event of a name, which a lost event may no longer be."""
    if before is None or before.sent_ms <= imported.sent_ms:
        state.tables.events.put(imported)
        return
    state.timers.forget_key(EVENT + imported.name, imported.expires_ms)
    state.tables.events.put(before)
    state.timers.expire_key(EVENT + before.name, before.expires_ms)
