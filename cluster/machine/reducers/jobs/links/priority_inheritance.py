"""Priority inheritance: a job gets the priority of the most urgent job that waits for it.

Otherwise a critical job would be delayed by its low-priority dependency. A raised priority stays
even when no job waits any more.
"""

from collections import deque
from collections.abc import Iterable

from msgspec.structs import replace

from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.time.replicated_timers import DUE
from cluster.machine.tables import Job

POSTPONE = lifecycle.transitions("postpone")
POSTPONE_RETRY = lifecycle.transitions("postpone_retry")
PENDING = frozenset((lifecycle.SCHEDULED, lifecycle.READY, lifecycle.RETRYING))
SHORT_DELAY_MS = 200
PRIORITY_RAISES_MAX = 1_000  # jobs per command; each costs as much as a `ChangeJob`


def raise_priority(
    state: State,
    job_ids: Iterable[int],
    priority: int,
    effects: Effects,
    limit: int = PRIORITY_RAISES_MAX,
) -> int:
    """Raise these jobs and their transitive dependencies to `priority`, nearest first. Returns how
    many jobs changed, which is at most `limit`."""
    to_visit, raised = deque(job_ids), 0
    while to_visit and raised < limit:
        job = state.tables.jobs.get(to_visit.popleft())
        if job is None or job.spec_row.spec.priority <= priority:
            continue
        if job.state not in PENDING:
            to_visit += state.tables.callers.open_calls(job.id)
            continue
        mutable_job = state.mutable_job(job.id)
        assert mutable_job is not None
        if mutable_job.state == lifecycle.READY:
            mutable_job = withdraw_ready_job(state, mutable_job, effects)
        change_spec(state, mutable_job, replace(mutable_job.spec_row.spec, priority=priority))
        to_visit += awaited_jobs(state, mutable_job.id)
        raised += 1
    return raised


def raise_lock_holders(state: State, names: Iterable[str], effects: Effects) -> None:
    """Raise the functions that retain these locks to the priority of the most urgent waiter."""
    tables = state.tables
    for name in names:
        lock = tables.locks.by_name.get(name)
        priority = tables.lock_queues.top_priority(name)
        if lock is not None and priority is not None:
            job_ids = (holder.job_id for holder in lock.holders)
            functions = [job_id for job_id in job_ids if job_id in tables.lock_holders.by_job]
            raise_priority(state, functions, priority, effects)


def awaited_jobs(state: State, job_id: int) -> list[int]:
    """Return the jobs that this job waits for: its dependencies and its function's open calls."""
    tables = state.tables
    return [*tables.dependents.open_dependencies(job_id), *tables.callers.open_calls(job_id)]


def change_spec(state: State, job: Job, spec: JobSpec) -> None:
    """Give a new spec to a pending job that is not ready."""
    tables, old_spec_row = state.tables, job.spec_row
    if spec == old_spec_row.spec:
        return
    tables.count(job, job.state, -1)
    job.spec_row = tables.intern_spec(spec)
    job.spec_row.jobs += 1
    tables.count(job, job.state, +1)
    tables.release_spec(old_spec_row)
    rejoin_lock_queues(state, job)


def rejoin_lock_queues(state: State, job: Job) -> None:
    """Move a job that waits for locks, and is not ready, to the end of its task's wait queues."""
    lock_queues = state.tables.lock_queues
    lock_row = lock_queues.get(job.id)
    if lock_row is not None and lock_row.place:
        lock_queues.leave(job.id)
        queue, task = job.spec_row.lane
        lane = (queue, task + lock_row.awaited_suffix, job.spec_row.spec.priority)
        lock_queues.join(job.id, lane, state.next_job_id)
        state.next_job_id += 1  # the position in the lock wait queue uses up a job id
        for name in lock_row.wants:
            state.lock_changed(name)


def withdraw_ready_job(state: State, job: Job, effects: Effects) -> Job:
    """Withdraw a ready job for `SHORT_DELAY_MS` and return its new row. The old row is invalidated,
    so ready queues and assignments in flight ignore it."""
    row = state.replace_with_copy(job)
    state.tables.count(job, job.state, -1)
    row.state = (POSTPONE_RETRY if job.failures else POSTPONE)[job.state]
    state.tables.count(row, row.state, +1)
    job.state = lifecycle.SKIPPED
    effects.jobs_withdrawn.append(job)
    row.run_at_ms = state.now_ms + SHORT_DELAY_MS
    row.timer = state.timers.add(row.run_at_ms, DUE, [row.id])
    return row
