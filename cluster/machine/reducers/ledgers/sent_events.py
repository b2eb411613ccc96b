"""Records the events that a date has sent in its ledger, from feature level 15 on.

The record answers the wait of another date after the event has expired. That needs a *dated* wait,
whose event name has a placeholder. Any other name may be sent anew for each date.

The last send of a name wins, whether it comes from another schedule or from outside the pipelines.
"""

from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.reducers.durable.event_retention import tenant_of
from cluster.machine.reducers.ledgers.lineage import (
    Date,
    event_input,
    mark_stale,
    record_input,
    time_of,
)
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.event_backlogs import WorkflowTopics
from cluster.machine.stored.hooks.rows import Event, EventOrigin
from cluster.machine.stored.jobs.lifecycle import COMPLETED, RUNNING
from cluster.machine.stored.schedules.rows import (
    SHORTEST_DAY_MS,
    EventRecord,
    Input,
    Interval,
    Ledger,
)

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


def is_stopped(state: State, schedule_id: str) -> bool:
    """Return whether a schedule has left its application's code, and nobody has resumed it."""
    owner = state.tables.applications.owners.get(("schedule", schedule_id))
    row = state.tables.schedules.get(schedule_id)
    return bool(owner and row and owner[1].stopped_ms and row.paused)


def record_sent_event(state: State, event: Event, *, is_kept: bool) -> None:
    """Let an event replace the older records of its name. Call this before its delivery."""
    if event.origin is None:
        _correct_records(state, event)
    elif (sender := sender_of(state, event)) is not None:
        _take_over_records(state, sender, event.name)
        if is_kept:
            record = EventRecord(event.name, event.origin.step, bytes(event.payload), event.types)
            _store(state, sender, record)


def _correct_records(state: State, event: Event) -> None:
    """Account for an event that no date has sent. If several dates have sent its name, it is
    unknown which one it corrects, so none of them answers any longer."""
    found = _records(state, event.name)
    for ledger, interval, old in found:
        new = EventRecord(old.name, old.step, bytes(event.payload), event.types)
        if new == old:
            continue
        if len(found) > 1:
            _drop(interval, old.name)
            continue
        _store(state, (ledger, interval), new)
        for user, _ in _dated_users(state, (ledger, interval), old.name):
            mark_stale(state, [user], time_of(*user))


def _take_over_records(state: State, sender: Date, name: str) -> None:
    """Drop the records that other schedules have for the sender's time. Their users become stale,
    unless both schedules send the name in their planned runs."""
    is_repeat = sender[1].backfill_id > 0 or sender[1].was_reopened
    for ledger in _ledgers_sending(state, name):
        if ledger is sender[0]:
            continue
        for old in ledger.overlapping(sender[1].begin_ms, sender[1].nominal_ms):
            if all(each.name != name for each in old.facts.sent):
                continue
            _drop(old, name)
            if not (is_repeat or is_stopped(state, ledger.schedule_id)):
                continue
            for user, used in _dated_users(state, (ledger, old), name):
                if user[1] is not sender[1]:
                    user[1].note(inputs=tuple(e for e in user[1].facts.inputs if e != used))
                    record_input(state, user, event_input(sender, name))
                    mark_stale(state, [user], time_of(*sender))


def _dated_users(state: State, sender: Date, name: str) -> list[tuple[Date, Input]]:
    """Return the dates whose dated waits have received this event, each with its input."""
    schedule_id = sender[0].schedule_id
    return [
        ((reader, user), used)
        for reader, user in state.tables.ledgers.possible_users(schedule_id, sender[1])
        for used in user.facts.inputs
        if used.event == name and used.includes(schedule_id, sender[1])
        if name not in awaited_names(state, reader.schedule_id).values()
    ]


def _ledgers_sending(state: State, name: str) -> list[Ledger]:
    ledgers = state.tables.ledgers
    return [ledgers.by_id[each] for each in ledgers.sending.schedules(name)]


def _records(state: State, name: str) -> list[tuple[Ledger, Interval, EventRecord]]:
    return [
        (ledger, interval, record)
        for ledger in _ledgers_sending(state, name)
        for interval in (*ledger.unsettled, *ledger.intervals)
        for record in interval.facts.sent
        if record.name == name
    ]


def _drop(interval: Interval, name: str) -> None:
    interval.note(sent=tuple(each for each in interval.facts.sent if each.name != name))


def _store(state: State, sender: Date, new: EventRecord) -> None:
    """The oldest records make room, first those of topics that no workflow has ever waited for."""
    ledger, interval = sender
    records = [each for each in interval.facts.sent if each.name != new.name]
    if new.size <= BYTES_MAX:
        records.append(new)
    topics = state.tables[WorkflowTopics]
    while len(records) > EVENTS_MAX or sum(each.size for each in records) > BYTES_MAX:
        unwanted = (e for e in records if not topics.has(e.name, tenant_of(state, e.name)))
        records.remove(next(unwanted, records[0]))
    interval.note(sent=tuple(records))
    state.tables.ledgers.sending.add(ledger.schedule_id, new.name, ledger.sent_events())


def dated_waits(state: State, schedule_id: str) -> set[str]:
    """Return the step ids of a schedule's dated waits."""
    return {step for step, name in awaited_names(state, schedule_id).items() if "{{" in name}


def awaited_names(state: State, schedule_id: str) -> dict[str, str]:
    workflow = state.tables.schedule_workflows.find(schedule_id)
    steps = () if workflow is None else workflow.steps
    return {each.id: each.wait.event for each in steps if each.wait}


def recorded_event(state: State, name: str, waiting: Interval, *, is_repeat: bool) -> Event | None:
    """Return the event that answers a dated wait, or None.

    Several runs of one day may send the same name. Only the run with the waiting run's nominal time
    answers then. Likewise, a first run waits for such a producer's next event. A stopped schedule
    never answers, because its successor may be about to send the event.
    """
    found = [each for each in _records(state, name) if not is_stopped(state, each[0].schedule_id)]
    for ledger, sender, record in found:
        may_send_again = sender.nominal_ms - sender.begin_ms < SHORTEST_DAY_MS and not is_repeat
        is_only_sender = len(found) == 1 and not may_send_again
        is_meant = is_only_sender or sender.nominal_ms == waiting.nominal_ms
        if is_meant and sender.state in (COMPLETED, RUNNING):
            origin = EventOrigin(ledger.schedule_id, sender.nominal_ms, record.step)
            return Event(
                name, record.payload, sender.started_ms, state.now_ms, origin, types=record.types
            )
    return None
