"""The rule by which a lock outlasts its holder, from feature level 19 on.

A called job runs under its caller's lock, and so does its undo. Both may still have work to do when
the caller has ended. The lock then *lingers* for as long as one of them is working.

It does not linger for a job that needs the lock itself or only waits, for the backoff of an undo,
or for a dead letter. It lingers for `QUEUED_MS_MAX` at most for jobs that cannot start.
"""

from collections.abc import Iterable
from enum import Enum, auto

from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.effects import Effects
from cluster.machine.reducers.journals.idle_jobs import idle_tree
from cluster.machine.reducers.locks.cycles import waits_behind_lock
from cluster.machine.reducers.locks.grants import release_job_hold, release_owner, rename_owner
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import TRIED
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.locks.tables.shared_locks import TIMER_PREFIX, SharedLock
from cluster.machine.tables import Job, Tables

CHECK_MS = 1_000
QUEUED_MS_MAX = 300_000  # Longer than a deploy. No worker may serve the job at all.


class Activity(Enum):
    WORKING = auto()
    QUEUED = auto()
    WAITING = auto()


def release_or_linger(state: State, name: str, job_id: int, effects: Effects) -> None:
    """Release a job's hold on a lock, unless the job has ended and its calls or undos work."""
    table = state.tables.shared_locks
    row = table.by_name.get(name)
    if row is None or row.holder_id != job_id or row.ended_ms:
        release_job_hold(state, name, job_id, effects)
    elif job_id in state.tables.jobs or not row.jobs:
        table.drop(name)
        release_job_hold(state, name, job_id, effects)
    else:
        table.add(row, job_id)  # It gets further undos when its abandoned calls complete.
        old_owner = row.owner
        row.ended_ms = row.worked_ms = state.now_ms
        rename_owner(state, name, old_owner, row.owner)
        _check_now_and_later(state, row, effects)


def note_ended_attempts(state: State, job_ids: Iterable[int], effects: Effects) -> None:
    """Check the locks under which these jobs have run."""
    tables = state.tables
    rows: dict[str, SharedLock] = {}
    for job_id in job_ids:
        for row in tables.shared_locks.of_job(job_id):
            if _is_over(tables, job_id):
                tables.shared_locks.remove(row, job_id)
            if row.ended_ms:
                rows[row.name] = row
    for row in rows.values():
        row.worked_ms = state.now_ms
        _release_if_unused(state, row, effects)


def check_lingering_lock(state: State, name: str, due_ms: int, effects: Effects) -> None:
    """Check a lingering lock again. This is a timer handler."""
    row = state.tables.shared_locks.lingering(name)
    if row is not None and key_bucket(row.check_ms) == due_ms:
        _check_now_and_later(state, row, effects)


def _check_now_and_later(state: State, row: SharedLock, effects: Effects) -> None:
    if not _release_if_unused(state, row, effects):
        row.check_ms = state.now_ms + CHECK_MS
        state.timers.expire_key(TIMER_PREFIX + row.name, row.check_ms)


def _release_if_unused(state: State, row: SharedLock, effects: Effects) -> bool:
    """Return whether the lock was released."""
    for job_id in row.jobs:
        activity = activity_of(state, row, job_id)
        if activity is Activity.WORKING:
            row.worked_ms = state.now_ms
            return False
        if activity is Activity.QUEUED and state.now_ms - row.worked_ms < QUEUED_MS_MAX:
            return False
    release_owner(state, row.name, row.owner, effects)
    return True


def _is_over(tables: Tables, job_id: int) -> bool:
    """A job that has ended gets further undos when its abandoned calls complete."""
    is_live = job_id in tables.jobs or job_id in tables.stopping.by_job
    return not (is_live or tables.callers.stopping_calls(job_id))


def activity_of(state: State, row: SharedLock, job_id: int) -> Activity:
    """Return what a job under a lingering lock does. A job that has ended counts as waiting."""
    tables = state.tables
    if _needs_lock(tables, job_id, row.name):
        return Activity.WAITING
    if job_id in tables.stopping.by_job:
        return Activity.WORKING
    job = tables.jobs.get(job_id)
    if job is None or tables.dependents.open_dependencies(job_id):
        return Activity.WAITING
    if calls := tables.callers.open_calls(job_id):  # Those under the lock count for themselves.
        return Activity.QUEUED if row.jobs.keys().isdisjoint(calls) else Activity.WAITING
    if job.state == lifecycle.RUNNING:
        return Activity.WORKING
    if job_id in tables.functions.declarations.diverged or idle_tree(state, job_id, row.ended_ms):
        return Activity.WAITING
    if job.state != lifecycle.RETRYING or job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        return Activity.WAITING if waits_behind_lock(tables, job_id, row.name) else Activity.QUEUED
    return Activity.WAITING if _is_backoff_of_undo(state, row, job) else Activity.WORKING


def _needs_lock(tables: Tables, job_id: int, name: str) -> bool:
    """Return whether a job names the lock in its `locks`, or waits for it in its code."""
    turn = tables.lock_queues.get(job_id)
    if turn is not None and name in turn.locks:
        return True
    waiters = tables.locks.by_name[name].queue
    return any(each.owner.startswith(f"job {job_id} ") for each in waiters)


def _is_backoff_of_undo(state: State, row: SharedLock, job: Job) -> bool:
    """The retries of an undo last a day, which would hold up other jobs."""
    functions = state.tables.functions
    function = functions.find(job.id)
    if not (row.jobs[job.id] or (function is not None and function.only_cleans_up())):
        return False
    if function is None or not functions.is_suspended(job.id, job.attempt):
        return True
    return any(each.kind == TRIED and each.at_ms > state.now_ms for each in function.records)
