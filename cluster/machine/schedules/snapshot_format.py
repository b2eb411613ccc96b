"""The snapshot format of schedules. Append new fields with defaults, and never reorder them."""

from __future__ import annotations

from array import array
from collections.abc import Sequence

from msgspec import Struct

from cluster.machine.shared_value_types import JobSpec, ScheduleEvent
from cluster.machine.tables import (
    Backfill,
    BackfillRuns,
    ManualRun,
    ScheduleRow,
    Waiting,
    new_waiting,
    nominals,
)
from cluster.schedule_timing_types import Plan


class BackfillEntry(Struct, array_like=True, gc=False):
    id: int
    overlap: str
    per_minute: int
    note: str
    created_ms: int
    total: int
    waiting: list[int]
    buffer: list[int]
    launched: int
    skipped: int
    finished_ms: int
    next_ms: int


class ScheduleEntry(Struct, array_like=True, gc=False):
    id: str
    spec: JobSpec
    payload: bytes
    cron: str
    every_ms: int
    next_fire_ms: int
    created_ms: int
    queue_timeout_ms: int
    total_timeout_ms: int
    paused: bool
    note: str
    last_fire_ms: int
    last_job_id: int
    run_count: int
    skipped_count: int
    timer: bool
    plan: Plan
    overlap: str
    max_executions: int
    executions: int
    version: int
    changed_ms: int
    ended: str
    next_nominal_ms: int
    last_nominal_ms: int
    accounted_ms: int
    next_backfill_id: int
    recent: list[int]
    events: list[ScheduleEvent]
    late: list[int]
    buffer: list[int]
    manual: list[ManualRun]
    backfills: list[BackfillEntry]
    ran_ahead: list[int] = []
    needs_replan: bool = False
    starts: dict[int, int] | None = None
    backfill_runs: dict[int, BackfillRuns] = {}  # by backfill id
    zones: dict[int, str] | None = None


# -- snapshot conversion ---------------------------------------------------------------------------
# Converts schedule rows to snapshot entries and back. Active runs are derived from the jobs.

NOTHING = new_waiting()


def weight(rows: Sequence[ScheduleRow]) -> int:
    """Estimate the bytes that these rows take in a snapshot."""
    return sum(len(row.payload) + 9 * _numbers(row.waiting) for row in rows)


def _numbers(waiting: Waiting | None) -> int:
    if waiting is None:
        return 0
    backfills = sum(len(each.waiting) + len(each.buffer) for each in waiting.backfills.values())
    return len(waiting.late) + len(waiting.buffer) + backfills


def schedule_entry(row: ScheduleRow, needs_replan: bool = False) -> ScheduleEntry:
    waiting = row.waiting or NOTHING
    return ScheduleEntry(
        row.id, row.spec, row.payload, row.cron, row.every_ms, row.next_fire_ms, row.created_ms,
        row.queue_timeout_ms, row.total_timeout_ms, row.paused, row.note, row.last_fire_ms,
        row.last_job_id, row.run_count, row.skipped_count, row.timer is not None,
        row.plan, row.overlap, row.max_executions, row.executions, row.version, row.changed_ms,
        row.ended, row.next_nominal_ms, row.last_nominal_ms, row.accounted_ms,
        row.next_backfill_id, _list(row.recent), list(row.events or ()),
        _list(waiting.late), _list(waiting.buffer), waiting.manual,
        [_backfill_entry(each) for each in waiting.backfills.values()],
        _list(row.ran_ahead), needs_replan, row.starts,
        {each.id: each.runs for each in waiting.backfills.values() if each.runs is not None},
        row.zones,
    )  # fmt: skip


def _list(column: array[int] | None) -> list[int]:
    return column.tolist() if column is not None else []


def _backfill_entry(backfill: Backfill) -> BackfillEntry:
    return BackfillEntry(
        backfill.id, backfill.overlap, backfill.per_minute, backfill.note, backfill.created_ms,
        backfill.total, backfill.waiting.tolist(), backfill.buffer.tolist(), backfill.launched,
        backfill.skipped, backfill.finished_ms, backfill.next_ms,
    )  # fmt: skip


def schedule_row(s: ScheduleEntry) -> ScheduleRow:
    """Build a row from a snapshot entry. The caller sets its timers."""
    return ScheduleRow(
        s.id, s.spec, s.payload, s.cron, s.every_ms, s.next_fire_ms, s.created_ms,
        s.queue_timeout_ms, s.total_timeout_ms, s.paused, s.note, s.last_fire_ms, s.last_job_id,
        s.run_count, s.skipped_count, None,
        s.plan, s.overlap, s.max_executions,
        s.executions, s.version, s.changed_ms, s.ended, s.next_nominal_ms, s.last_nominal_ms,
        s.accounted_ms, s.next_backfill_id, _waiting(s),
        nominals(s.recent) if s.recent else None, s.events or None,
        nominals(s.ran_ahead) if s.ran_ahead else None, s.starts, s.zones,
    )  # fmt: skip


def _waiting(s: ScheduleEntry) -> Waiting | None:
    if not (s.late or s.buffer or s.manual or s.backfills):
        return None
    backfills = {
        each.id: Backfill(
            each.id, each.overlap, each.per_minute, each.note, each.created_ms, each.total,
            nominals(each.waiting), nominals(each.buffer), each.launched, each.skipped,
            each.finished_ms, each.next_ms, runs=s.backfill_runs.get(each.id),
        )
        for each in s.backfills
    }  # fmt: skip
    return Waiting(nominals(s.late), nominals(s.buffer), s.manual, backfills)
