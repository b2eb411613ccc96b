"""Adds to a job's timeline what people have done: edits, retries and answers.

Answers are in the job's step journal. Edits and retries are in the audit trail, which exists only
with access control, and names only the first jobs of a bulk action.
"""

from collections.abc import Iterator

import msgspec

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.stored.audit.rows import Entry
from cluster.machine.stored.durable.rows import ANSWER, Function
from cluster.machine.views import JobView
from cluster.services.access.audit import SCAN_BATCH, TenantEntryMatcher, audit_entries
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.times import time_field
from quorate.wire.jobs import TimelineEvent

EVENTS_BY_ACTION = {"change": "edited", "retry": "retried", "remake": "migrated"}
STATES = ("ready", "scheduled", "retrying", "waiting")  # They end a pending job's timeline.
FIELD_NAMES = {"run_at_ms": "due time", "payload_crc32": "payload"}


async def add_actions(
    node: NodeParts, events: list[TimelineEvent], job: JobView, function: Function | None
) -> None:
    """Inserts the actions into `events`, by their time."""
    audited = [_audited_event(node, entry) for entry in await _entries_of(node, job)]
    for action in [*reversed(audited), *_answers(function)]:
        later = (n for n, event in enumerate(events) if n and _follows(event, action))
        events.insert(next(later, len(events)), action)


def _follows(event: TimelineEvent, action: TimelineEvent) -> bool:
    """An action comes before what it causes in the same millisecond."""
    if event.at is None or action.at is None or event.event in STATES:
        return True
    return event.at > action.at or (event.at == action.at and event.event == "started")


def _answers(function: Function | None) -> Iterator[TimelineEvent]:
    if function is None:
        return
    for record in function.records:
        if record.kind == ANSWER:
            detail = f"by {record.event}" if record.event else None
            yield TimelineEvent(time_field(record.at_ms), "answered", detail=detail)


async def _entries_of(node: NodeParts, job: JobView) -> list[Entry]:
    """Returns the job's audited edits and retries, newest first."""
    found: list[Entry] = []
    slicer = TimeSlicer(node.clock)
    for position, entry in enumerate(audit_entries(node.raft.state)):
        if position % SCAN_BATCH == 0:
            await slicer.step()
        if entry.at_ms < job.created_ms:
            break
        if entry.action in EVENTS_BY_ACTION and _names_job(entry, job.id):
            found.append(entry)
    return found


def _names_job(entry: Entry, job_id: int) -> bool:
    kind, _, job_ids = entry.target.partition(" ")
    return kind == "jobs" and str(job_id) in job_ids.split(", ")


def _audited_event(node: NodeParts, entry: Entry) -> TimelineEvent:
    parts = [_changed_fields(entry), f"by {_author(node, entry)}"]
    detail = ", ".join(filter(None, parts))
    return TimelineEvent(time_field(entry.at_ms), EVENTS_BY_ACTION[entry.action], detail=detail)


def _changed_fields(entry: Entry) -> str:
    before = msgspec.json.decode(entry.before) or {}
    after = msgspec.json.decode(entry.after) or {}
    changed = [name for name in before if before[name] != after.get(name)]
    if len(changed) > 1 and "run_at_ms" in changed:
        changed.remove("run_at_ms")  # Every edit delays a ready job briefly.
    return " and ".join(FIELD_NAMES.get(name, name) for name in changed)


def _author(node: NodeParts, entry: Entry) -> str:
    """A tenant learns the same names as from its own view of the audit trail."""
    if not (tenant := PRINCIPAL.get().tenant):
        return entry.by
    matcher = TenantEntryMatcher(tenant, views.keys(node.raft.state))
    return matcher.without_prefix(entry).by if matcher.matches(entry) else "the cluster's operator"
