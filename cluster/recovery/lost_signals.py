"""Lists and exports the lost events and answers to questions, and chooses those to import.

They are imported before the lost jobs. A lost function or workflow already has the events that it
received, and would get an imported event a second time. Such an event is left to the operator.
"""

from collections.abc import Iterator
from typing import Any

from msgspec import Raw

from cluster.machine.reducers.cells import directory
from cluster.machine.stored.imports.commands import LostEvent, Signal
from cluster.recovery.tail import Tail
from cluster.services.base.times import time_text
from quorate.wire.parsing.encoded_attributes import NO_PAYLOAD

WOULD_REPEAT = (
    "a lost function or workflow uses events of this name, and could receive this one twice; "
    "if other work still waits for it, take it from --export-events and send it again"
)


def signals_of(tail: Tail) -> list[Signal]:
    """Return the signals, without those of tenants that a split has moved to another cell."""
    here = (None, directory.own_cell(tail.state))
    return [each for each in tail.signals if directory.owner_of(tail.state, each.name) in here]


def importable_signals(tail: Tail) -> list[Signal]:
    used = {*_event_names_of_lost_work(tail)}
    return [s for s in signals_of(tail) if not (isinstance(s, LostEvent) and s.name in used)]


def _event_names_of_lost_work(tail: Tail) -> Iterator[str]:
    for lost_id in tail.lost:
        function = tail.state.tables.functions.find(lost_id)
        if function is not None and lost_id in tail.state.tables.jobs:
            yield from function.event_positions or ()
            yield from (name for wait in function.waits for name in wait.events)
    for flow in tail.workflows.values():
        yield from (plan.wait.event for plan in flow.plans if plan.wait and plan.wait.takes)


def list_signals(tail: Tail) -> dict[str, list[dict[str, Any]]]:
    """Return the lists `events` and `answers` of the report."""
    importable = {each.id for each in importable_signals(tail)}
    lists: dict[str, list[dict[str, Any]]] = {"events": [], "answers": []}
    for signal in signals_of(tail):
        entry = _description(signal) | {"action": "exported"}
        if signal.id not in importable:
            entry |= {"action": "manual", "reason": WOULD_REPEAT}
        lists["events" if isinstance(signal, LostEvent) else "answers"].append(entry)
    return lists


def signal_record(signal: Signal) -> dict[str, Any]:
    """Return a line of `--export-events`. The caller decrypts it."""
    if isinstance(signal, LostEvent):
        event = signal.event
        types = {"payload_types": event.types} if event.types else {}
        return _description(signal) | {"payload": Raw(event.payload or NO_PAYLOAD), **types}
    return _description(signal) | {"value": Raw(signal.answer.value or NO_PAYLOAD)}


def _description(signal: Signal) -> dict[str, Any]:
    sent_at = time_text(signal.sent_ms)
    if isinstance(signal, LostEvent):
        return {"event_id": signal.id, "name": signal.name, "sent_at": sent_at}
    return {
        "answer_id": signal.id,
        "question_id": str(signal.answer.question_id),
        "job_id": str(signal.job_id),
        "by": signal.answer.by,
        "sent_at": sent_at,
    }
