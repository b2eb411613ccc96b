"""The snapshot format of schedules. Append new fields with defaults, and never reorder them."""

from array import array

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.schedules.rows import (
    Backfill,
    BackfillRuns,
    ManualRun,
    ScheduleEvent,
    ScheduleRow,
    Waiting,
    new_waiting,
    nominal_times,
)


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
    plan: TimingPlan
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

NO_WAITING = new_waiting()


def schedule_entry(row: ScheduleRow, needs_replan: bool = False) -> ScheduleEntry:
    waiting = row.waiting or NO_WAITING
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


def schedule_row(entry: ScheduleEntry) -> ScheduleRow:
    """Build a row from a snapshot entry. The caller sets its timers."""
    return ScheduleRow(
        entry.id, entry.spec, entry.payload, entry.cron, entry.every_ms, entry.next_fire_ms,
        entry.created_ms, entry.queue_timeout_ms, entry.total_timeout_ms, entry.paused, entry.note,
        entry.last_fire_ms, entry.last_job_id, entry.run_count, entry.skipped_count, None,
        entry.plan, entry.overlap, entry.max_executions,
        entry.executions, entry.version, entry.changed_ms, entry.ended, entry.next_nominal_ms,
        entry.last_nominal_ms, entry.accounted_ms, entry.next_backfill_id, _waiting(entry),
        nominal_times(entry.recent) if entry.recent else None, entry.events or None,
        nominal_times(entry.ran_ahead) if entry.ran_ahead else None, entry.starts, entry.zones,
    )  # fmt: skip


def _waiting(entry: ScheduleEntry) -> Waiting | None:
    if not (entry.late or entry.buffer or entry.manual or entry.backfills):
        return None
    backfills = {
        each.id: Backfill(
            each.id, each.overlap, each.per_minute, each.note, each.created_ms, each.total,
            nominal_times(each.waiting), nominal_times(each.buffer), each.launched, each.skipped,
            each.finished_ms, each.next_ms, runs=entry.backfill_runs.get(each.id),
        )
        for each in entry.backfills
    }  # fmt: skip
    return Waiting(nominal_times(entry.late), nominal_times(entry.buffer), entry.manual, backfills)
