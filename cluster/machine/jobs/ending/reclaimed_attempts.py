"""Gives a worker that was declared lost its attempts back, if nothing has happened to their jobs.

The loss is erased from the job's history, and the attempt keeps its number. So the worker needs to
know nothing about this: the attempt is simply not among those that it is told to drop.
"""

from __future__ import annotations

from msgspec.structs import astuple, replace

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.command_results import NONE_REFUSED, Result, Settled
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.create_cancel_expire import extra_of
from cluster.machine.jobs.ending.failed_attempts import (
    ATTEMPTS_PER_YIELD,
    cancellation_reason,
    made_progress,
)
from cluster.machine.jobs.storage.attempt_start import start_attempts
from cluster.machine.shared_value_types import Attempt, text_length
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.time.replicated_timers import OVERDUE, OVERDUE_GRACE_MS
from cluster.machine.workers.attempt_cost import Spent
from cluster.machine.workers.table import ReclaimAttempts, WorkerRow


@reduces(ReclaimAttempts)
def reclaim_attempts(state: State, command: ReclaimAttempts, effects: Effects) -> Yielding[Result]:
    worker, refused = state.tables.workers.get(command.worker_id), list[int]()
    for count, (job_id, attempt) in enumerate(command.attempts, 1):
        if count % ATTEMPTS_PER_YIELD == 0:
            yield
        job = reclaimable_job(state, command.former_id, job_id, attempt)
        if job is None or worker is None or not _reclaim(state, job, worker, effects):
            refused.append(job_id)
    return Settled(refused) if refused else NONE_REFUSED


def reclaimable_job(state: State, former_id: int, job_id: int, attempt: int) -> Job | None:
    """Return the job if it has only waited since this attempt was lost with the worker
    `former_id`."""
    job = state.tables.jobs.row(job_id)
    if job is None or job.state != lifecycle.READY or job.attempt != attempt:
        return None
    if job.extra is None or not job.extra.attempts:
        return None
    lost = job.extra.attempts[-1]
    if (lost.number, lost.worker_id, lost.outcome) != (attempt, former_id, "lost"):
        return None
    was_changed = job.run_at_ms > lost.ended_ms  # An edit or a replay gives it a later due time.
    was_restored = job_id < state.first_id_after_restore and attempt <= state.attempts_from
    needs_locks = state.tables.lock_queues.get(job_id) is not None  # Others may have held them.
    if was_changed or was_restored or needs_locks or cancellation_reason(state, job) is not None:
        return None
    return job


def _reclaim(state: State, job: Job, worker: WorkerRow, effects: Effects) -> bool:
    """Start the lost attempt again, unless a limit or a pause forbids it."""
    queue, name = job.spec_row.lane
    serves_queue = queue in worker.spec.queues or "*" in worker.spec.queues
    if not serves_queue or name not in worker.spec.tasks:
        return False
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
