"""Retries, releases or fails the jobs of a removed worker, and detects jobs that crash workers.

The leader decides all other retries. The state machine decides these, because the leader could miss
a job that was assigned in the same entry.
"""

from collections.abc import Iterator
from itertools import islice

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_15
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import JobFailure
from cluster.machine.effects import Effects, WorkerDeparture
from cluster.machine.feature_level_support import LEVEL_5, LEVEL_7, LEVEL_9
from cluster.machine.reducers.attempts.failed_attempts import (
    ATTEMPTS_PER_YIELD,
    LOSSES_MAX,
    fail_attempt,
    made_progress,
    may_be_lost_again,
    release_attempt,
    starts_only_once,
)
from cluster.machine.reducers.jobs.cost_totals import (
    estimate_slotless_ms,
    is_sleeping,
    record_slotless_time,
)
from cluster.machine.reducers.jobs.ending.cancel_while_running import release_stopping_jobs
from cluster.machine.reducers.jobs.ending.retry_limit import (
    record_retry_limit,
    retry_limit,
    tasks_without_retries,
)
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.workers import remembered_pools
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt
from cluster.machine.stored.workers.commands import RemoveWorker
from cluster.machine.tables import Job
from quorate.wire.applications import VERSION_LABEL

INTERRUPTED = "interrupted"  # the error type of a lost attempt that had saved a step
LOSSES_AFTER_WAKING_MAX = 2


@reduces(RemoveWorker)
def remove_worker(state: State, command: RemoveWorker, effects: Effects) -> Yielding[Result]:
    worker = state.tables.workers.get(command.worker_id)
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    without_retries = tasks_without_retries(state, worker.id)
    state.tables.workers.drop(worker)
    if command.lost and state.level >= LEVEL_15:
        version = worker.spec.labels.get(VERSION_LABEL, "")
        state.tables.versions.count_crash(version, len(worker.running))
    remembered_pools.remember_pool(state, worker.spec)
    departed = effects.workers_departed = effects.workers_departed or []
    departed.append(
        WorkerDeparture(
            spec=worker.spec,
            registered_ms=worker.registered_ms,
            is_lost=command.lost,
            id=worker.id,
            silent_ms=command.silent_ms,
            is_expected=command.is_expected,
        )
    )
    slotless_ms = estimate_slotless_ms(state, worker)
    for count, job_id in enumerate(sorted(worker.running), 1):
        if count % ATTEMPTS_PER_YIELD == 0:
            yield
        job = state.tables.jobs.row(job_id)
        if job is None:
            continue
        if slotless_ms and not is_sleeping(state, job):
            record_slotless_time(state, job, slotless_ms.get(job.started_ms, 0))
        if command.lost:
            record_retry_limit(state, job, without_retries)
            fail_attempt(
                state,
                job,
                worker_lost_failure(state, job, command.reason, is_shared=command.is_shared),
                effects,
            )
        else:
            release_attempt(state, job, effects)
    release_stopping_jobs(state, worker.id)
    state.tables.workers.rates.pop(worker.id, None)
    state.totals.lost_workers += command.lost
    effects.workers_left.append(worker.id)
    return DONE


def was_lost_before(job: Job) -> bool:
    """Return whether the job has already lost a worker in its latest attempts, with no other likely
    cause than the job itself. `_losses` says which attempts count."""
    return next(_losses(job, is_own=True), None) is not None


def is_crash_suspect(job: Job) -> bool:
    """Return whether the job has lost two workers in a row, alone or together with other jobs."""
    attempts = job.extra.attempts if job.extra is not None else None
    if attempts is None or len(attempts) < 2:
        return False  # the common case; a worker may leave 100,000 jobs at once
    return len([*islice(_losses(job), 2)]) == 2


def longest_lost_attempt_ms(job: Job) -> int:
    """Return the longest duration among the job's recent attempts that lost their worker, measured
    until the loss was detected."""
    return max((loss.ended_ms - loss.started_ms for loss in _losses(job)), default=0)


def lost_workers(job: Job) -> set[int]:
    """Return the workers that the job lost in its latest consecutive attempts."""
    return {loss.worker_id for loss in _losses(job)}


def could_have_crashed_worker(job: Job, at_ms: int) -> bool:
    """Return whether a running job could have crashed its worker at this time. A job that has lost
    two workers in a row is ruled out once it has run longer than all those attempts."""
    return not is_crash_suspect(job) or at_ms - job.started_ms < longest_lost_attempt_ms(job)


def _losses(job: Job, *, is_own: bool = False) -> Iterator[Attempt]:
    """Yield the job's latest consecutive lost attempts, newest first. Released attempts are
    skipped, and with `is_own` so are losses that may have another cause. An attempt
    that saved a step or suspended its function ends the sequence, because it shows that the job is
    harmless."""
    number = job.attempt if job.state != lifecycle.RUNNING else job.attempt - 1
    for attempt in reversed((job.extra.attempts if job.extra is not None else None) or ()):
        is_lost = attempt.outcome == "lost" and attempt.error_type != INTERRUPTED
        if attempt.number < number or not (is_lost or attempt.outcome == "released"):
            return
        number = attempt.number - 1
        if is_lost and not (is_own and not attempt.error_type):
            yield attempt


def _was_only_waiting(state: State, job: Job) -> bool:
    """Return whether a lost attempt that saved nothing is excused, because its durable function
    was waiting, had just woken, or still has to clean up. The number of such losses in a row is
    limited, because the replay itself may crash workers."""
    row = state.tables.functions.find(job.id)
    if row is None:
        return False
    losses = sum(1 for _ in _losses(job))
    if row.is_waiting(job.started_ms) or row.cancellation() is not None:
        return losses < LOSSES_MAX
    has_woken = row.away == row.attempt > 0 or state.tables.functions.is_woken(
        job.id, job.run_at_ms
    )
    return has_woken and losses < LOSSES_AFTER_WAKING_MAX


def worker_lost_failure(
    state: State, job: Job, reason: str, log: str = "", *, is_shared: bool = False
) -> JobFailure:
    """Return the failure for an attempt whose worker was lost. The job may have caused the crash,
    so the loss uses up a retry. The retry has no backoff.

    `is_shared` means that something else may have caused the loss. It then counts as no failure,
    marked by an empty `error_type`, unless the job has no retries at all.
    """
    max_retries, error_type = retry_limit(state, job), "worker_lost"
    is_final = job.failures >= max_retries
    message = f"worker w{job.worker_id} was lost: {reason}"
    if starts_only_once(state, job):
        message += "; the job is not retried, because it must not run twice"
    elif made_progress(state, job):
        is_final = False
        if state.tables.functions.was_advanced_by(job.id, job.attempt):
            error_type = INTERRUPTED
    elif state.level >= LEVEL_13 and _was_only_waiting(state, job):
        is_final, error_type = False, ""
    elif is_shared:
        message += "; that need not be the doing of this job"
        if state.level >= LEVEL_7 and max_retries and may_be_lost_again(job):
            is_final, error_type = False, ""
    elif state.level >= LEVEL_5 and was_lost_before(job):
        # from LEVEL_9 on it runs alone instead: see `Quarantine`
        is_final = is_final or state.level < LEVEL_9
        message += "; so was the one before it, so this job may be what takes workers down"
    retry_at_ms = 0 if is_final else max(state.now_ms, 1)
    return JobFailure(
        job_id=job.id,
        attempt=job.attempt,
        error_type=error_type,
        error_message=message,
        retry_at_ms=retry_at_ms,
        log=log,
        outcome="lost",
    )
