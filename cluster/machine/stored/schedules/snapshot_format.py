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
        id=row.id,
        spec=row.spec,
        payload=row.payload,
        cron=row.cron,
        every_ms=row.every_ms,
        next_fire_ms=row.next_fire_ms,
        created_ms=row.created_ms,
        queue_timeout_ms=row.queue_timeout_ms,
        total_timeout_ms=row.total_timeout_ms,
        paused=row.paused,
        note=row.note,
        last_fire_ms=row.last_fire_ms,
        last_job_id=row.last_job_id,
        run_count=row.run_count,
        skipped_count=row.skipped_count,
        timer=row.timer is not None,
        plan=row.plan,
        overlap=row.overlap,
        max_executions=row.max_executions,
        executions=row.executions,
        version=row.version,
        changed_ms=row.changed_ms,
        ended=row.ended,
        next_nominal_ms=row.next_nominal_ms,
        last_nominal_ms=row.last_nominal_ms,
        accounted_ms=row.accounted_ms,
        next_backfill_id=row.next_backfill_id,
        recent=_list(row.recent),
        events=list(row.events or ()),
        late=_list(waiting.late),
        buffer=_list(waiting.buffer),
        manual=waiting.manual,
        backfills=[_backfill_entry(each) for each in waiting.backfills.values()],
        ran_ahead=_list(row.ran_ahead),
        needs_replan=needs_replan,
        starts=row.starts,
        backfill_runs={
            each.id: each.runs for each in waiting.backfills.values() if each.runs is not None
        },
        zones=row.zones,
    )


def _list(column: array[int] | None) -> list[int]:
    return column.tolist() if column is not None else []


def _backfill_entry(backfill: Backfill) -> BackfillEntry:
    return BackfillEntry(
        id=backfill.id,
        overlap=backfill.overlap,
        per_minute=backfill.per_minute,
        note=backfill.note,
        created_ms=backfill.created_ms,
        total=backfill.total,
        waiting=backfill.waiting.tolist(),
        buffer=backfill.buffer.tolist(),
        launched=backfill.launched,
        skipped=backfill.skipped,
        finished_ms=backfill.finished_ms,
        next_ms=backfill.next_ms,
    )


def schedule_row(entry: ScheduleEntry) -> ScheduleRow:
    """Build a row from a snapshot entry. The caller sets its timers."""
    return ScheduleRow(
        id=entry.id,
        spec=entry.spec,
        payload=entry.payload,
        cron=entry.cron,
        every_ms=entry.every_ms,
        next_fire_ms=entry.next_fire_ms,
        created_ms=entry.created_ms,
        queue_timeout_ms=entry.queue_timeout_ms,
        total_timeout_ms=entry.total_timeout_ms,
        paused=entry.paused,
        note=entry.note,
        last_fire_ms=entry.last_fire_ms,
        last_job_id=entry.last_job_id,
        run_count=entry.run_count,
        skipped_count=entry.skipped_count,
        timer=None,
        plan=entry.plan,
        overlap=entry.overlap,
        max_executions=entry.max_executions,
        executions=entry.executions,
        version=entry.version,
        changed_ms=entry.changed_ms,
        ended=entry.ended,
        next_nominal_ms=entry.next_nominal_ms,
        last_nominal_ms=entry.last_nominal_ms,
        accounted_ms=entry.accounted_ms,
        next_backfill_id=entry.next_backfill_id,
        waiting=_waiting(entry),
        recent=nominal_times(entry.recent) if entry.recent else None,
        events=entry.events or None,
        ran_ahead=nominal_times(entry.ran_ahead) if entry.ran_ahead else None,
        starts=entry.starts,
        zones=entry.zones,
    )


def _waiting(entry: ScheduleEntry) -> Waiting | None:
    if not (entry.late or entry.buffer or entry.manual or entry.backfills):
        return None
    backfills = {
        each.id: Backfill(
            id=each.id,
            overlap=each.overlap,
            per_minute=each.per_minute,
            note=each.note,
            created_ms=each.created_ms,
            total=each.total,
            waiting=nominal_times(each.waiting),
            buffer=nominal_times(each.buffer),
            launched=each.launched,
            skipped=each.skipped,
            finished_ms=each.finished_ms,
            next_ms=each.next_ms,
            runs=entry.backfill_runs.get(each.id),
        )
        for each in entry.backfills
    }
    return Waiting(nominal_times(entry.late), nominal_times(entry.buffer), entry.manual, backfills)
