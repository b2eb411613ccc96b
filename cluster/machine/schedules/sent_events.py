"""Records the events that a date has sent in its ledger, from feature level 15 on.

The record answers the wait of another date after the event has expired. That needs a *dated* wait,
whose event name has a placeholder. Any other name may be sent anew for each date.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.durable.event_retention import tenant_of
from cluster.machine.durable.unconsumed_event_backlogs import WorkflowTopics
from cluster.machine.jobs.lifecycle import COMPLETED, RUNNING
from cluster.machine.published_event_table import Event, EventOrigin
from cluster.machine.schedules.ledger import SHORTEST_DAY_MS, EventRecord, Interval
from cluster.machine.schedules.lineage import Date

if TYPE_CHECKING:
    from cluster.machine.state import State

EVENTS_MAX = 20  # per date
BYTES_MAX = 2_000  # of a date's names and payloads


def sender_of(state: State, event: Event) -> Date | None:
    """Return the date that has sent an event. Below feature level 15, return None."""
    origin = event.origin
    if origin is None or origin.is_partial or state.level < LEVEL_15:
        return None
    ledger = state.tables.ledgers.by_id.get(origin.schedule_id)
    interval = None if ledger is None else ledger.find_date(origin.nominal_ms)
    return None if ledger is None or interval is None else (ledger, interval)


def record_sent_event(state: State, event: Event) -> None:
    """Record a kept event. The oldest records make room, first those of topics that no workflow
    has ever waited for."""
    if event.origin is None or (sender := sender_of(state, event)) is None:
        return
    ledger, interval = sender
    records = [each for each in interval.facts.sent if each.name != event.name]
    new = EventRecord(event.name, event.origin.step, bytes(event.payload))
    if new.size <= BYTES_MAX:
        records.append(new)
    topics = state.tables[WorkflowTopics]
    while len(records) > EVENTS_MAX or sum(each.size for each in records) > BYTES_MAX:
        unwanted = (e for e in records if not topics.has(e.name, tenant_of(state, e.name)))
        records.remove(next(unwanted, records[0]))
    interval.note(sent=tuple(records))
    state.tables.ledgers.sending.add(ledger.schedule_id, event.name, ledger.sent_events())


def dated_waits(state: State, schedule_id: str) -> set[str]:
    """Return the step ids of a schedule's dated waits."""
    workflow = state.tables.schedule_workflows.find(schedule_id)
    steps = () if workflow is None else workflow.steps
    return {each.id for each in steps if each.wait and "{{" in each.wait.event}


def recorded_event(state: State, name: str, waiting: Interval, *, is_repeat: bool) -> Event | None:
    """Return the event that answers a dated wait, or None.

    Several runs of one day may send the same name. Only the run with the waiting run's nominal time
    answers then. Likewise, a first run waits for such a producer's next event.
    """
    ledgers = state.tables.ledgers
    found = [
        (ledger, interval, record)
        for ledger in map(ledgers.by_id.__getitem__, ledgers.sending.schedules(name))
        for interval in (*ledger.unsettled, *ledger.intervals)
        for record in interval.facts.sent
        if record.name == name
    ]
    for ledger, sender, record in found:
        may_send_again = sender.nominal_ms - sender.begin_ms < SHORTEST_DAY_MS and not is_repeat
        is_only_sender = len(found) == 1 and not may_send_again
        is_meant = is_only_sender or sender.nominal_ms == waiting.nominal_ms
        if is_meant and sender.state in (COMPLETED, RUNNING):
            origin = EventOrigin(ledger.schedule_id, sender.nominal_ms, record.step)
            return Event(name, record.payload, sender.started_ms, state.now_ms, origin)
    return None
