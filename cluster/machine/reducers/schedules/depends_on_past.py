"""Chooses the next run of a schedule with `depends_on_past`, in place of its overlap policy.

Planned occurrences, backfills and reruns form one line, ordered by nominal time. The first in line
starts when no other run is active and the interval before it has succeeded. A backfill that cannot
begin has changed no data, so it holds nobody back.
"""

from array import array
from collections.abc import Iterator
from typing import NamedTuple

from cluster.machine.base.feature_levels import LEVEL_14
from cluster.machine.state import State
from cluster.machine.stored.schedules.rows import Backfill, Interval, ScheduleRow
from cluster.machine.stored.workflows.rows import Workflow


class Turn(NamedTuple):
    """A run that waits: either a queued `rerun`, or an occurrence in `queue`."""

    nominal_ms: int
    rerun: Workflow | None = None
    queue: array[int] | None = None
    kind: str = ""
    backfill: Backfill | None = None

    @property
    def holds_others(self) -> bool:
        return self.backfill is None or self.backfill.launched > 0


def next_turn(state: State, row: ScheduleRow) -> Turn | None:
    """Return the run that may start now, or None."""
    if has_run_in_progress(state, row):
        return None
    for turn, unfinished in _line(state, row):
        if unfinished is None:
            return turn
        if turn.holds_others:
            break
    return None


def blocking_interval(state: State, row: ScheduleRow, waiting: Interval) -> Interval | None:
    """Return the interval that must succeed before a waiting one can start, or None."""
    for turn, unfinished in _line(state, row):
        is_own = turn.nominal_ms == waiting.nominal_ms
        is_ahead = turn.holds_others and turn.nominal_ms < waiting.nominal_ms
        if unfinished is not None and (is_own or is_ahead):
            return unfinished
    return state.tables.ledgers.by_id[row.id].unfinished_before(waiting)


def has_run_in_progress(state: State, row: ScheduleRow) -> bool:
    """Return whether the schedule has an active run other than a queued rerun."""
    flows = map(state.tables.workflows.by_id.get, state.tables.runs.get(row.id, ()))
    return any(flow is None or not flow.is_queued for flow in flows)


def _line(state: State, row: ScheduleRow) -> Iterator[tuple[Turn, Interval | None]]:
    """Yield the waiting runs in order, each with its previous interval if that is unfinished."""
    flows = map(state.tables.workflows.by_id.get, sorted(state.tables.runs.get(row.id, ())))
    reruns = [
        Turn(flow.logical.nominal_ms, flow)
        for flow in flows
        if flow is not None and flow.logical is not None and flow.is_queued
    ]
    ledger = state.tables.ledgers.by_id[row.id]
    for turn in sorted((*reruns, *_occurrences(row)), key=lambda each: each.nominal_ms):
        if (interval := ledger.find(turn.nominal_ms)) is None:
            is_trimmed = state.level >= LEVEL_14 and turn.nominal_ms <= ledger.forgotten_ms
            start_ms = _start_ms(row, turn) if is_trimmed else 0
            interval = Interval(turn.nominal_ms, start_ms, row.plan.timezone)
        yield turn, ledger.unfinished_before(interval)


def _start_ms(row: ScheduleRow, turn: Turn) -> int:
    """Return the start of a waiting run's interval, or 0 if it is unknown."""
    if turn.rerun is not None and turn.rerun.logical is not None:
        return turn.rerun.logical.start_ms
    runs = turn.backfill.runs if turn.backfill is not None else None
    starts = row.starts if runs is None else runs.starts
    return starts.get(turn.nominal_ms, 0) if starts else 0


def _occurrences(row: ScheduleRow) -> Iterator[Turn]:
    """Yield the oldest occurrence of each queue. A pause holds back only the planned ones."""
    if (waiting := row.waiting) is None:
        return
    for queue, kind in ((waiting.late, "late"), (waiting.buffer, "launched")):
        if queue and not row.paused:
            yield Turn(queue[0], None, queue, kind)
    for backfill in waiting.backfills.values():
        if queue := backfill.buffer if backfill.per_minute else backfill.waiting:
            yield Turn(min(queue[0], queue[-1]), None, queue, "backfilled", backfill)
