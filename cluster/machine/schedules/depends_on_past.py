"""Chooses the next run of a schedule with `depends_on_past`, in place of its overlap policy.

Planned occurrences, backfills and reruns form one line, ordered by nominal time. The first in line
starts when no other run is active and the interval before it has succeeded. A backfill that cannot
begin has changed no data, so it holds nobody back.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from typing import NamedTuple

from cluster.machine.schedules.ledger import Interval
from cluster.machine.state import State
from cluster.machine.tables import Backfill, ScheduleRow
from cluster.machine.workflows.table import Workflow


class Turn(NamedTuple):
    """A run that waits: either a queued `rerun`, or an occurrence in `queue`."""

    nominal_ms: int
    rerun: Workflow | None = None
    queue: array[int] | None = None
    kind: str = ""
    backfill: Backfill | None = None


def next_turn(state: State, row: ScheduleRow) -> Turn | None:
    """Return the run that may start now, or None."""
    turns = []
    for run_id in sorted(state.tables.runs.get(row.id, ())):
        flow = state.tables.workflows.by_id.get(run_id)
        if flow is None or flow.logical is None or not flow.is_queued:
            return None
        turns.append(Turn(flow.logical.nominal_ms, flow))
    ledger = state.tables.ledgers.by_id[row.id]
    for turn in sorted((*turns, *_occurrences(row)), key=lambda each: each.nominal_ms):
        interval = ledger.find(turn.nominal_ms) or Interval(turn.nominal_ms, 0, row.plan.timezone)
        if ledger.unfinished_before(interval) is None:
            return turn
        if turn.backfill is None or turn.backfill.launched:
            break
    return None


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
