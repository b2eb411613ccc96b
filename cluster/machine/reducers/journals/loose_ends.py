"""Records what a cancellation or a failure has left unfinished, from feature level 19 on."""

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.durable.tables.loose_ends import (
    ENDING,
    OUTLASTING,
    TIMER_PREFIX,
    UNCOVERED,
    UNDOING,
    UNWINDING,
    LooseEnd,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job, Tables

CHECK_MS_MIN = 1_000
CHECK_MS_MAX = 60_000
UNCOVERED_KEPT_MS = 86_400_000
UNCOVERED_MAX = 10_000  # Beyond this number, a new row replaces the oldest one.


def add_loose_end(state: State, job_id: int, kind: int, owner_id: int, count: int = 0) -> None:
    """Add a row for a job, unless the job has ended."""
    job = state.tables.jobs.get(job_id) if state.level >= LEVEL_19 else None
    if job is not None:
        _add_row(state, job, kind, owner_id, count)


def _add_row(state: State, job: Job, kind: int, owner_id: int, count: int = 0) -> None:
    spec = job.spec_row.spec
    row = LooseEnd(
        job_id=job.id,
        kind=kind,
        owner_id=owner_id,
        queue=spec.queue,
        task=spec.name,
        since_ms=state.now_ms,
        count=count,
    )
    check_later(state, row)


def note_outlasting(state: State, job_id: int, owner_id: int) -> None:
    """Record that a job is given up, and have it checked after this command."""
    row = state.tables.loose_ends.by_job.get(job_id)
    if state.level < LEVEL_19 or (row is not None and row.kind == ENDING):
        return
    add_loose_end(state, job_id, OUTLASTING, owner_id)
    state.jobs_waiting.append(job_id)


def note_unwinding(state: State, job: Job, owner_id: int) -> None:
    """Link a call or step that has ended or was given up to its owner, if it may leave work."""
    tables = state.tables
    if state.level < LEVEL_19 or not _may_leave_work(tables, job):
        return
    row = tables.loose_ends.by_job.get(job.id)
    if row is None or row.kind in (OUTLASTING, UNWINDING):
        _add_row(state, job, UNWINDING, owner_id)


def _may_leave_work(tables: Tables, job: Job) -> bool:
    if tables.loose_ends.of_owner(job.id):
        return True
    if job.state == lifecycle.COMPLETED:
        return bool(tables.callers.open_calls(job.id) or tables.callers.stopping_calls(job.id))
    is_cleaning_up = job.id in tables.jobs and job.id in tables.functions.by_job
    return is_cleaning_up or tables.callers.find(job.id) is not None


def check_later(state: State, row: LooseEnd) -> None:
    """Store the row, and set its timer. The intervals grow with the age of the row."""
    interval_ms = min(max((state.now_ms - row.since_ms) // 4, CHECK_MS_MIN), CHECK_MS_MAX)
    if row.kind == UNCOVERED:
        interval_ms = UNCOVERED_KEPT_MS
    state.tables.loose_ends.put(replace(row, check_ms=state.now_ms + interval_ms))
    state.timers.expire_key(f"{TIMER_PREFIX}{row.job_id}", state.now_ms + interval_ms)


def end_loose_end(state: State, job: Job, function: Function | None) -> None:
    """Call this when a job that has a row fails, or its function ends. A retry of the job must
    not count as outlasting or ending."""
    table = state.tables.loose_ends
    row = table.by_job[job.id]
    if row.kind in (UNDOING, UNWINDING):
        return
    if row.kind == OUTLASTING:  # Its owner may have changed. The current owner links it again.
        table.drop(job.id)
        return
    if job.state == lifecycle.COMPLETED or function is None or not function.has_work_not_undone():
        table.put(replace(row, kind=UNWINDING))
        return
    if len(table.uncovered) >= UNCOVERED_MAX:
        table.drop(min(table.uncovered))
    check_later(state, replace(row, kind=UNCOVERED, since_ms=state.now_ms))
