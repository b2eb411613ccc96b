"""Builds the commands for incident transitions, and decides which channels are notified.

Many incidents that change together share one message. Every channel that was notified of an
incident is also notified of its resolution.
"""

from __future__ import annotations

import secrets
from collections.abc import Container, Sequence
from typing import NamedTuple

import msgspec

from cluster.actors.alerts.watched_values import NOTIFY, QUEUE
from cluster.machine.alerts.table import (
    AcknowledgeIncident,
    Alert,
    EscalateIncident,
    Escalation,
    Incident,
    Move,
    MoveIncident,
)
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.jobs.storage.submit_commands import JobGroup
from cluster.machine.shared_value_types import PRIORITY_MIN, JobSpec, RetrySpec
from cluster.machine.state import State

MESSAGE = JobSpec(
    NOTIFY,
    QUEUE,
    PRIORITY_MIN,  # the most urgent one
    max_retries=20,
    retry=RetrySpec("exponential", 1_000, 3_600_000),
    # Includes the wait behind a slow mail server. The sender has its own timeouts.
    timeout_ms=14_400_000,
)
PAGING: tuple[str, ...] = ("pagerduty",)  # The kinds of channels that page people.
KINDS = ("webhook", "slack", "email", *PAGING)
REPORTED_MAX = 100  # Channels per incident.
# Above EACH_MAX simultaneous messages of one alert, one summary names up to NAMED_MAX subjects.
EACH_MAX, NAMED_MAX = 5, 20
TEXT_CHARACTERS_MAX = 2_000

_encode = msgspec.json.encode


class PlannedTransition(NamedTuple):
    """A state change of one alert incident, such as firing or resolving, before it is proposed."""

    subject: str
    incident: Incident | None
    to: Move
    text: str


def moves(
    state: State, alert: Alert, transitions: Sequence[PlannedTransition]
) -> list[MoveIncident]:
    """Build the commands for incidents that make the same transition. If there are many, one
    summary message covers them all."""
    announced, key = _to_announce(state, transitions), ""
    kinds = {turn.subject: KINDS for turn in announced}
    texts = {turn.subject: f"{turn.text}{_with_others(state, turn)}" for turn in announced}
    if len(announced) > EACH_MAX:
        first, *others = announced
        names = ", ".join(turn.subject for turn in others[:NAMED_MAX])
        more = ", ..." if len(others) > NAMED_MAX else ""
        texts[first.subject] = (
            f"{first.text}; the same applies to {len(others)} others: {names}{more}"
        )
        # A paging service needs a separate resolution for each incident key.
        kinds = {turn.subject: PAGING for turn in others} if first.to == "over" else {}
        kinds[first.subject] = KINDS
        key = new_key()
    return [
        _move(
            state, alert, turn._replace(text=texts.get(turn.subject, turn.text)),
            kinds.get(turn.subject, ()), key or new_key(),
        )
        for turn in transitions
    ]  # fmt: skip


def ends(state: State, alert: Alert) -> list[MoveIncident]:
    """Resolve the incidents of an alert that is being deleted. Only paging channels are notified,
    because they keep paging until the incident is resolved."""
    rows = [row for row in state.tables.incidents.rows() if row.alert == alert.name]
    transitions = [
        PlannedTransition(row.subject, row, "over", "the alert was deleted") for row in rows
    ]
    announced = _to_announce(
        state, [turn for turn in transitions if turn.incident and not turn.incident.over_ms]
    )
    return [_move(state, alert, turn, PAGING, "") for turn in announced]


def acknowledgement(state: State, row: Incident, by: str) -> AcknowledgeIncident:
    """Build the command that acknowledges an incident and reports that to its channels."""
    return AcknowledgeIncident(
        row.alert, row.id, by, _notification_jobs(state, row, "acknowledged", row.notified)
    )


def escalation_of(state: State, row: Incident, escalation: Escalation) -> EscalateIncident:
    """Build the command that escalates an incident."""
    messages = _notification_jobs(state, row, "escalated", escalation.notify)
    return EscalateIncident(row.id, escalation.notify, messages)


def _notification_jobs(
    state: State, row: Incident, event: str, channels: Sequence[str]
) -> JobGroup | None:
    """Build one notification job for each of these channels that still exists."""
    about = {"alert": row.alert, "subject": row.subject, "event": event, "text": row.text}
    names = [name for name in channels if name in state.tables.channels.by_name]
    payloads = [_encode({"channel": name, **about}) for name in names]
    return JobGroup(MESSAGE, payloads) if payloads else None


def new_key() -> str:
    return secrets.token_hex(8)


def _to_announce(state: State, transitions: Sequence[PlannedTransition]) -> list[PlannedTransition]:
    """Return the transitions that cause a notification.

    A reminder or resolution is sent only if the incident itself was announced. Incidents that were
    announced in one message share a key. They get one reminder, and one resolution when the last of
    them ends.
    """
    by_name: dict[str, PlannedTransition] = {}
    for turn in transitions:
        row = turn.incident
        if turn.to == "firing":
            by_name[turn.subject] = turn
        elif row is not None and (row.notified or row.job_ids):
            by_name.setdefault(_name(row), turn)
    if transitions and transitions[0].to == "over":
        ending = {turn.incident.id for turn in transitions if turn.incident is not None}
        table = state.tables.incidents
        for incident_id in table.open.values():
            if incident_id not in ending:
                by_name.pop(_name(table.by_id[incident_id]), None)
    return list(by_name.values())


def _with_others(state: State, turn: PlannedTransition) -> str:
    """Return the text that ends a resolution message and counts the other incidents that were
    announced in the same notification, or "" if there are none.
    """
    row = turn.incident
    if turn.to != "over" or row is None or not row.key:
        return ""
    others = sum(each.key == row.key for each in state.tables.incidents.rows()) - 1
    return f"; the same applies to the {others} others that were reported with it" if others else ""


def _name(row: Incident) -> str:
    return row.key or str(row.id)


def _move(
    state: State, alert: Alert, turn: PlannedTransition, kinds: Container[str], key: str
) -> MoveIncident:
    """Build the command for one transition, with notification jobs for channels of these
    `kinds`."""
    messages, incident = None, turn.incident
    notified = alert.notify if incident is None else (*incident.notified, *alert.notify)
    notified = tuple(dict.fromkeys(notified))[:REPORTED_MAX]
    # Send the resolution to every channel that got the alert, even if the alert no longer lists it.
    known = state.tables.channels.by_name
    names = notified if turn.to == "over" else alert.notify
    names = tuple(name for name in names if name in known and known[name].kind in kinds)
    if names:
        about = {"alert": alert.name, "subject": turn.subject, "event": turn.to, "text": turn.text}
        messages = JobGroup(MESSAGE, [_encode({"channel": name, **about}) for name in names])
    moved, text = 0 if incident is None else incident.moves, turn.text[:TEXT_CHARACTERS_MAX]
    if state.level < LEVEL_9 or turn.to == "pending":
        return MoveIncident(alert.name, turn.subject, turn.to, moved, text, messages)
    key = key if turn.to == "firing" else ""
    return MoveIncident(alert.name, turn.subject, turn.to, moved, text, messages, key, notified)
