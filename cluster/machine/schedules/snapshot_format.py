"""The snapshot format of schedules. Append new fields with defaults, and never reorder them."""

from __future__ import annotations

from msgspec import Struct

from cluster.machine.shared_value_types import JobSpec, ScheduleEvent
from cluster.machine.tables import BackfillRuns, ManualRun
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
    astray: bool = False
    starts: dict[int, int] | None = None
    backfill_runs: dict[int, BackfillRuns] = {}  # by backfill id
    zones: dict[int, str] | None = None
