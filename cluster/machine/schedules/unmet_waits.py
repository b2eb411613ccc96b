"""Records what a date waits for, from the start of the wait and from feature level 15 on.

A wait that gets its data becomes an input: see `lineage`. Otherwise it stays *unmet*, for example
because somebody has marked the step or has caught the timeout. A date that has completed with an
unmet wait becomes stale when the data arrives. Until the date completes, an unmet wait has no
effect, because a retry may still meet it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from cluster.machine.jobs.lifecycle import COMPLETED
from cluster.machine.schedules.ledger import INPUTS_MAX, Input, Interval, UnmetWait
from cluster.machine.schedules.lineage import (
    Date,
    abandoned_inputs,
    has_passed,
    mark_stale,
    record_input,
    time_of,
)

if TYPE_CHECKING:
    from cluster.machine.state import State


def record_wait(state: State, date: Date, new: UnmetWait) -> None:
    """Record that a date has begun to wait. The newest `INPUTS_MAX` waits are kept."""
    ledger, interval = date
    others = (each for each in interval.facts.unmet if not each.is_same_as(new))
    interval.note(unmet=(*others, new)[-INPUTS_MAX:])
    state.tables.ledgers.index_inputs(ledger, interval)
    if new.event:
        state.tables.ledgers.awaiting.add(ledger.schedule_id, new.event, ledger.awaited_events())


def on_event_sent(state: State, sender: Date, name: str) -> None:
    """Tell the dates that still lack an event who has sent it. Call this after its delivery."""
    upstream, sent_by = sender
    source = Input(upstream.schedule_id, sent_by.begin_ms, sent_by.nominal_ms, event=name)
    for schedule_id in state.tables.ledgers.awaiting.schedules(name):
        ledger = state.tables.ledgers.by_id[schedule_id]
        for interval in (*ledger.unsettled, *ledger.intervals):
            for wait in interval.facts.unmet:
                if wait.event == name and _is_meant(wait, interval, sent_by):
                    record_wait(state, (ledger, interval), replace(wait, source=source))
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
        is_covered = found[0].begin_ms <= source.from_ms and source.until_ms <= found[-1].nominal_ms
        if source.event:
            date[1].end_event_wait(source.event)
            record_input(state, date, source)
        if source.event or (is_covered and all(_has_delivered(state, e, source) for e in found)):
            mark_stale(state, [date], time_of(upstream, found[-1]))


def _has_delivered(state: State, interval: Interval, source: Input) -> bool:
    return interval.state == COMPLETED or has_passed(state, interval, source.step)
