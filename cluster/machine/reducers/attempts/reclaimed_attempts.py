"""Gives a worker that was declared lost its attempts back, if nothing has happened to their jobs.

The loss is erased from the job's history, and the attempt keeps its number. So the worker needs to
know nothing about this: the attempt is simply not among those that it is told to drop.
"""

from msgspec.structs import astuple, replace

from cluster.machine.base.command_results import NONE_REFUSED, Result, Settled
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.attempts.failed_attempts import (
    ATTEMPTS_PER_YIELD,
    cancellation_reason,
    made_progress,
    make_due_now,
)
from cluster.machine.reducers.jobs.create_cancel_expire import extra_of
from cluster.machine.reducers.jobs.storage.attempt_start import start_attempts
from cluster.machine.reducers.locks import handover
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.attempt_cost import Spent
from cluster.machine.stored.jobs.rows import Attempt, text_length
from cluster.machine.stored.locks.tables.lock_queues import Turn
from cluster.machine.stored.time.replicated_timers import OVERDUE, OVERDUE_GRACE_MS
from cluster.machine.stored.workers.commands import ReclaimAttempts
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.tables import Job


@reduces(ReclaimAttempts)
def reclaim_attempts(state: State, command: ReclaimAttempts, effects: Effects) -> Yielding[Result]:
    worker, refused = state.tables.workers.get(command.worker_id), list[int]()
    allowed = set[int]()  # All are checked first, because a start changes who waits for a lock.
    for count, (job_id, attempt) in enumerate(command.attempts, 1):
        if count % ATTEMPTS_PER_YIELD == 0:
            yield
        if reclaimable_job(state, command.former_id, job_id, attempt) is not None:
            allowed.add(job_id)
    for count, (job_id, _) in enumerate(command.attempts, 1):
        if count % ATTEMPTS_PER_YIELD == 0:
            yield
        job = state.tables.jobs.row(job_id) if job_id in allowed else None
        allowed.discard(job_id)
        if job is None or worker is None or not _reclaim(state, job, worker, effects):
            refused.append(job_id)
    return Settled(refused) if refused else NONE_REFUSED


def reclaimable_job(state: State, former_id: int, job_id: int, attempt: int) -> Job | None:
    """Return the job if it has only waited since this attempt was lost with the worker
    `former_id`, and nobody has taken its locks."""
    job = state.tables.jobs.row(job_id)
    if job is None or job.attempt != attempt or job.extra is None or not job.extra.attempts:
        return None
    lost = job.extra.attempts[-1]
    if (lost.number, lost.worker_id, lost.outcome) != (attempt, former_id, "lost"):
        return None
    was_restored = job_id < state.first_id_after_restore and attempt <= state.attempts_from
    if was_restored or cancellation_reason(state, job) is not None:
        return None
    if job.worker_id != former_id:  # It was edited, held or replayed. See `forget_last_worker`.
        return None
    turn = _locks_to_take(state, job_id)
    is_blocked = job.run_at_ms == lifecycle.BLOCKED_DUE_MS
    if turn is None:  # A job that has lost a worker before has a backoff.
        return (
            job if job.state in (lifecycle.READY, lifecycle.RETRYING) and not is_blocked else None
        )
    if _is_ready_since(job, lost.ended_ms):
        return job
    return job if turn.place and is_blocked and _stayed_free(state, turn, lost.ended_ms) else None


def _locks_to_take(state: State, job_id: int) -> Turn | None:
    """Return the locks that a pending job needs, unless it has retained them."""
    tables = state.tables
    return None if tables.lock_holders.retains_all(job_id) else tables.lock_queues.get(job_id)


def _is_ready_since(job: Job, since_ms: int) -> bool:
    """A wait for a lock gives a job a later due time."""
    return job.state == lifecycle.READY and job.run_at_ms <= since_ms


def _stayed_free(state: State, turn: Turn, since_ms: int) -> bool:
    """Return whether the locks of a job that waits behind others have had room all the time. The
    first job of a wait queue shows that, because it is ready only while its locks have room."""
    lock_queues = state.tables.lock_queues
    for name, permits in turn.wants.items():
        first = lock_queues.first(name, turn.lane)
        is_ready = _is_ready_since(state.tables.jobs[first.job_id], since_ms)
        if not is_ready or first.wants[name] < permits:
            return False
    return True


def _reclaim(state: State, job: Job, worker: WorkerRow, effects: Effects) -> bool:
    """Start the lost attempt again, unless a limit or a pause forbids it."""
    queue, name = job.spec_row.lane
    serves_queue = queue in worker.spec.queues or "*" in worker.spec.queues
    if not serves_queue or name not in worker.spec.tasks:
        return False
    turn = _locks_to_take(state, job.id)
    if turn is not None and not handover.locks_are_free(state, turn):
        return False
    if job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
        handover.wake(state, job, effects)  # If the start is refused, it is parked again.
    elif job.state != lifecycle.READY:
        make_due_now(state, job, effects)
    job.attempt -= 1
    if start_attempts(state, [job.id], [worker.id], effects):
        job.attempt += 1
        return False
    lost = _forget_loss(state, job)
    _refund(state, job, lost)
    timeout_ms = job.spec_row.spec.timeout_ms
    # A worker that returns after the timeout still has the grace period for its report.
    job.started_ms = max(min(lost.started_ms, state.now_ms), state.now_ms - timeout_ms)
    job.run_at_ms = min(job.run_at_ms, job.started_ms)
    state.timers.release(job)
    job.timer = state.timers.add(job.started_ms + timeout_ms + OVERDUE_GRACE_MS, OVERDUE, [job.id])
    return True


def _forget_loss(state: State, job: Job) -> Attempt:
    """Remove and return the job's last ended attempt, and give back the retry that it used."""
    extra = extra_of(job)
    assert extra.attempts
    if not isinstance(extra.attempts, list):  # They return from disk.
        state.tables.warm.size += text_length(extra.attempts)
    *earlier, lost = extra.attempts
    extra.attempts = earlier or None
    if lost.error_type and job.failures and not made_progress(state, job):
        job.failures -= 1
    return lost


def _refund(state: State, job: Job, lost: Attempt) -> None:
    """Take back the charge for the lost attempt, which is charged in full when it ends."""
    rate, row = state.tables.workers.rates.get(job.worker_id), state.tables.spending.get(job.id)
    if rate is None or row is None or row.spent is None:
        return
    charged = rate.spent(lost.ended_ms - lost.started_ms, is_wasted=True)
    amounts = zip(astuple(row.spent), astuple(charged), strict=True)
    spent = Spent(*(max(total - part, 0) for total, part in amounts))
    state.tables.spending[job.id] = replace(row, spent=spent)
