"""Adjusts schedules when time is set back, so that occurrences that ran early do not run again.

The leader recomputes the next occurrences (`State.astray`), because the state machine does not
evaluate plans.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from itertools import chain

from msgspec.structs import replace

from cluster.machine.schedules.launching import EXHAUSTED
from cluster.machine.schedules.recent_history import OUTCOMES_MAX, outcomes, shift_outcomes
from cluster.machine.schedules.run_outcome_tracking import nominal_of
from cluster.machine.state import State
from cluster.machine.tables import ScheduleRow, nominals
from cluster.machine.time.correct_one_timestamp import Shift, is_named
from cluster.machine.time.forward_jump_records import lived
from cluster.schedule_timing_types import Plan, Trigger

KEPT_MS = 31 * 86_400_000
SPANS_MAX = 1_000  # the earliest are kept; only waiting backfills produce this many


def set_schedule_back(state: State, row: ScheduleRow, shift: Shift) -> None:
    """Correct a schedule's timestamps and progress. The caller recreates its timers."""
    if row.accounted_ms > shift.to_ms:
        # A schedule that was created while the clock was wrong had no earlier occurrences.
        resumed_ms = shift.since_ms if row.created_ms <= shift.since_ms else shift.to_ms
        row.ran_ahead = _ran_ahead(state, row, shift, resumed_ms)
        row.accounted_ms = resumed_ms
        row.last_nominal_ms = min(row.last_nominal_ms, resumed_ms)
        if not row.paused and (row.next_fire_ms or row.ended == EXHAUSTED):
            state.astray[row.id] = None
        _forget_waiting(row, resumed_ms)
    if row.changed_ms > shift.to_ms:
        row.plan = _anchored(row.plan, shift)
    row.created_ms, row.changed_ms = shift.past(row.created_ms), shift.past(row.changed_ms)
    if row.events:
        row.events = [replace(event, at_ms=shift.past(event.at_ms)) for event in row.events]
    if row.recent is not None:
        shift_outcomes(row.recent, shift)
    for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
        backfill.created_ms = shift.past(backfill.created_ms)
        backfill.finished_ms = shift.past(backfill.finished_ms)
        backfill.next_ms = shift.due(backfill.next_ms, shift.from_ms)


def _anchored(plan: Plan, shift: Shift) -> Plan:
    """Return the plan with its implicit anchors moved back. An interval without an explicit anchor
    starts when it was defined and has no earlier occurrences."""

    def moved(triggers: tuple[Trigger, ...]) -> tuple[Trigger, ...]:
        return tuple(
            each
            if is_named(each.anchor_ms)
            else replace(each, anchor_ms=shift.past(each.anchor_ms))
            for each in triggers
        )

    return replace(plan, triggers=moved(plan.triggers), unless=moved(plan.unless))


def _forget_waiting(row: ScheduleRow, after_ms: int) -> None:
    """Drop late and buffered occurrences that now lie in the future, because they will be due
    again."""
    waiting = row.waiting
    if waiting is None:
        return
    for line in (waiting.late, waiting.buffer):
        line[:] = nominals(each for each in line if each <= after_ms)
    if not (waiting.late or waiting.buffer or waiting.manual or waiting.backfills):
        row.waiting = None


def _ran_ahead(state: State, row: ScheduleRow, shift: Shift, after_ms: int) -> array[int] | None:
    """Return the ranges of nominal times after `after_ms` that have run or are about to run."""
    spans = sorted(
        (max(first_ms, after_ms + 1), last_ms)
        for first_ms, last_ms in _ran(state, row, shift, after_ms)
        if last_ms > after_ms and last_ms >= first_ms
    )
    found: list[int] = []
    for first_ms, last_ms in spans:
        if found and first_ms <= found[-1] + 1:
            found[-1] = max(found[-1], last_ms)
        else:
            found += (first_ms, last_ms)
    return nominals(found[: 2 * SPANS_MAX]) if found else None


def _ran(state: State, row: ScheduleRow, shift: Shift, after_ms: int) -> Iterator[tuple[int, int]]:
    yield from _spans(row)
    known = list(outcomes(row))
    for _, _, nominal_ms, _ in known:
        yield nominal_ms, nominal_ms
    for run_id in state.tables.runs.get(row.id, ()):
        nominal_ms = nominal_of(state, run_id)
        yield nominal_ms, nominal_ms
    waiting = row.waiting
    for backfill in waiting.backfills.values() if waiting is not None else ():
        for nominal_ms in chain(backfill.waiting, backfill.buffer):
            yield nominal_ms, nominal_ms
    if len(known) == OUTCOMES_MAX and known[0][3] > shift.to_ms:
        # More runs ended than are remembered. Assume that all on-time and catch-up runs happened.
        late, buffer = (waiting.late, waiting.buffer) if waiting is not None else ((), ())
        yield from lived(shift.leaps, after_ms, buffer[0] - 1 if buffer else row.accounted_ms)
        late_ms = late[0] - 1 if late else row.accounted_ms
        for event in row.events or ():
            # The catch-up runs of an earlier period of wrong time may have been dropped with it.
            if event.kind == "catchup" and event.at_ms > shift.to_ms:
                yield event.nominal_ms, min(event.last_ms, late_ms)


def split_off_early_runs(row: ScheduleRow, line: list[int]) -> tuple[list[int], list[int]]:
    """Split the occurrences into those that must still run and those that already ran early."""
    left: list[int] = []
    ran: list[int] = []
    for nominal_ms in line:
        (ran if _has_run(row, nominal_ms) else left).append(nominal_ms)
    return left, ran


def _spans(row: ScheduleRow) -> Iterator[tuple[int, int]]:
    spans = iter(row.ran_ahead or ())
    return zip(spans, spans, strict=True)


def _has_run(row: ScheduleRow, nominal_ms: int) -> bool:
    return any(first_ms <= nominal_ms <= last_ms for first_ms, last_ms in _spans(row))


def forget_old_early_runs(row: ScheduleRow) -> None:
    """Forget early runs 31 days after their nominal time. Until then time may be set back again."""
    spans = row.ran_ahead
    while spans and spans[1] <= row.accounted_ms - KEPT_MS:
        del spans[:2]
    row.ran_ahead = spans or None
