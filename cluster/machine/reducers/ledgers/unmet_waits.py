"""Records what a date waits for, from the start of the wait and from feature level 15 on.

A wait that gets its data becomes an input: see `lineage`. Otherwise it stays *unmet*, for example
because somebody has marked the step or has caught the timeout. A date that has completed with an
unmet wait becomes stale when the data arrives. Until the date completes, an unmet wait has no
effect, because a retry may still meet it.
"""

from msgspec.structs import replace

from cluster.machine.reducers.ledgers.lineage import (
    Date,
    abandoned_inputs,
    event_input,
    has_passed,
    mark_stale,
    record_input,
    time_of,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs.lifecycle import COMPLETED
from cluster.machine.stored.schedules.rows import INPUTS_MAX, Input, Interval, UnmetWait


def record_wait(state: State, date: Date, new: UnmetWait) -> None:
    """Record that a date has begun to wait. The newest `INPUTS_MAX` waits are kept."""
    ledger, interval = date
    others = (each for each in interval.facts.unmet if not each.is_same_as(new))
    interval.note(unmet=(*others, new)[-INPUTS_MAX:])
    state.tables.ledgers.index_inputs(ledger, interval)
    if new.event:
        state.tables.ledgers.awaiting.add(ledger.schedule_id, new.event, ledger.awaited_events())


def assume_sensors(state: State, date: Date) -> None:
    """Account for a task that is marked before its start. Only a task's code knows its sensors, so
    the date takes over those of the nearest completed date, unless it has run them itself."""
    ledger, interval = date
    others = (e for e in ledger.intervals if e.state == COMPLETED and e is not interval)
    nearest = min(others, key=lambda each: abs(each.nominal_ms - interval.nominal_ms), default=None)
    if nearest is None:
        return
    known = {each.key for each in interval.facts.dependencies}
    for used in nearest.facts.dependencies:
        until_ms = used.until_ms + interval.nominal_ms - nearest.nominal_ms
        from_ms = min(used.from_ms + interval.begin_ms - nearest.begin_ms, until_ms - 1)
        source = Input(used.schedule_id, from_ms, until_ms, used.step)
        if used.event or used.key in known or source.includes(ledger.schedule_id, interval):
            continue
        if _is_available(state, source):
            record_input(state, date, source)
        else:
            record_wait(state, date, UnmetWait(source))


def on_event_sent(state: State, sender: Date | None, name: str) -> None:
    """Tell the dates that still lack an event who has sent it. Call this after its delivery. If no
    date has sent the event, only its name can say which date it is for."""
    for schedule_id in state.tables.ledgers.awaiting.schedules(name):
        ledger = state.tables.ledgers.by_id[schedule_id]
        for interval in (*ledger.unsettled, *ledger.intervals):
            for wait in interval.facts.unmet:
                if wait.event != name:
                    continue
                if sender is None and wait.is_dated:
                    answered = replace(wait, was_sent=True)
                elif sender is not None and _is_meant(wait, interval, sender[1]):
                    answered = replace(wait, source=event_input(sender, name))
                else:
                    continue
                record_wait(state, (ledger, interval), answered)
                _outdate_if_delivered(state, (ledger, interval))


def _is_meant(wait: UnmetWait, waiting: Interval, sender: Interval) -> bool:
    """Every date may send an event without a date in its name. The wait was then for a run of the
    same time that was due before the waiting run ended."""
    if sender is waiting:
        return False
    was_due = not waiting.ended_ms or sender.nominal_ms <= waiting.ended_ms
    return wait.is_dated or (was_due and sender.overlaps(waiting.begin_ms, waiting.nominal_ms))


def on_date_ended(state: State, date: Date) -> None:
    """Check the unmet waits of this date, and those of other dates for this date."""
    ledger, interval = date
    if interval.facts.unmet:
        _outdate_if_delivered(state, date)
    if not state.tables.ledgers.has_users(ledger.schedule_id):
        return
    users = [
        (reader, user)
        for reader, user in state.tables.ledgers.possible_users(ledger.schedule_id, interval)
        for each in abandoned_inputs(state, user)
        if user is not interval and each.includes(ledger.schedule_id, interval)
        if _has_delivered(state, interval, each)
    ]
    mark_stale(state, users, time_of(ledger, interval))


def _outdate_if_delivered(state: State, date: Date) -> None:
    for source in abandoned_inputs(state, date[1]):
        upstream = state.tables.ledgers.by_id.get(source.schedule_id)
        found = upstream.overlapping(source.from_ms, source.until_ms) if upstream else []
        if upstream is None or not found or any(each is date[1] for each in found):
            continue
        if source.event:
            date[1].end_event_wait(source.event)
            record_input(state, date, source)
        if source.event or _is_available(state, source):
            mark_stale(state, [date], time_of(upstream, found[-1]))
    if date[1].state == COMPLETED and any(each.was_sent for each in date[1].facts.unmet):
        mark_stale(state, [date], time_of(*date))


def _is_available(state: State, source: Input) -> bool:
    upstream = state.tables.ledgers.by_id.get(source.schedule_id)
    found = upstream.overlapping(source.from_ms, source.until_ms) if upstream else []
    if not found or source.from_ms < found[0].begin_ms or found[-1].nominal_ms < source.until_ms:
        return False
    return all(_has_delivered(state, each, source) for each in found)


def _has_delivered(state: State, interval: Interval, source: Input) -> bool:
    return interval.state == COMPLETED or has_passed(state, interval, source.step)
