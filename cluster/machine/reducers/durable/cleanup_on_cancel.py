"""Cancels a durable function that may have clean-up, or a child job that has an undo.

The job of such a function does not end when it is cancelled. Instead the cancellation becomes a
record, which wakes the function like the end of a wait. The job ends when the function reports that
it has stopped. `journals.clean_up` decides which jobs are treated this way.

After its clean-up, a cancelled job cannot be restored by `quorate undo`. After a `total_timeout`, a
`queue_timeout` or too many lost workers, the job is a dead letter with the error `deadline`,
`expired` or `worker_lost`. The undos of called jobs run even if the clean-up is skipped. A
cancellation by filter leaves functions alone that are cancelled already.
"""

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.attempts.failed_attempts import (
    DEADLINE_TEXT,
    cancellation_reason,
    make_due_now,
)
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one, extra_of
from cluster.machine.reducers.jobs.finishing import finish_as_dead_letter, release_worker
from cluster.machine.reducers.jobs.links.priority_inheritance import withdraw_ready_job
from cluster.machine.reducers.journals.clean_up import is_resumed_for_clean_up, note_cancelled_waits
from cluster.machine.reducers.limits.circuit_breakers import passes_breakers
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.time.replicated_timers import STOP
from cluster.machine.tables import Job

# A second cancellation ends the clean-up only after this time, because clients repeat requests.
FORCE_AFTER_MS = 30_000


def would_clean_up(state: State, job_id: int) -> bool:
    """Return whether cancelling this job now would leave it alive for its clean-up."""
    row = state.tables.functions.find(job_id)
    if row is None or not has_clean_up(state, job_id):
        return False
    cancellation = row.cancellation()
    return cancellation is None or state.now_ms - cancellation.at_ms < FORCE_AFTER_MS


def has_clean_up(state: State, job_id: int) -> bool:
    table = state.tables.functions
    if (row := table.find(job_id)) is None:
        return False
    job = state.tables.jobs.get(job_id)
    return row.has_clean_up() if job is None else is_resumed_for_clean_up(state, job)


def is_cleaning_up(state: State, job_id: int) -> bool:
    """Return whether this job's function has been cancelled."""
    row = state.tables.functions.find(job_id)
    return row is not None and row.cancellation() is not None


def end_if_cancellation_ignored(state: State, job: Job, effects: Effects) -> bool:
    """End a cancelled job whose function goes on working on a worker of an earlier release. Return
    whether the job was ended."""
    table = state.tables.functions
    row = table.find(job.id)
    if row is None or (record := row.cancellation()) is None:
        return False
    if not table.may_ignore_cancellation(row, job.attempt):
        return False
    if record.event_number or record.event:
        effects.jobs_stopped.append((job.worker_id, job.id, job.attempt))
        release_worker(state, job)
        text = cancellation_reason(state, job) if record.event else DEADLINE_TEXT
        finished = Finished(job, state.now_ms, None, record.event or "deadline", text or "")
        finish_as_dead_letter(state, job, finished, effects)
    else:
        cancel_one(state, job, cancellation_reason(state, job) or "", effects)
    return True


def begin_clean_up(state: State, job: Job, reason: str, effects: Effects) -> bool:
    """Record a cancellation and wake the function for its clean-up. Return False, with nothing
    changed, if the job has to be cancelled at once instead."""
    # From level 13 on, the end of a caller or workflow never cuts a running clean-up short.
    if not (has_clean_up if state.level >= LEVEL_13 else would_clean_up)(state, job.id):
        return False
    table = state.tables.functions
    row = table.by_job[job.id]
    if row.cancellation() is not None:
        return True
    note_cancelled_waits(state, job.id)
    table.add(row, row.new_cancellation(reason, state.now_ms, job.attempt))
    if job.state == lifecycle.RUNNING:
        effects.functions_woken.append((job.worker_id, job.id, job.attempt))
    else:
        wake_for_clean_up(state, job, effects)
    return True


def wake_for_clean_up(state: State, job: Job, effects: Effects) -> None:
    """Let a pending function that was just cancelled run soon. This may replace the job's row."""
    if job.state == lifecycle.RETRYING:
        make_due_now(state, job, effects)
    elif job.state == lifecycle.READY and passes_breakers(state, job.id):
        withdraw_ready_job(state, job, effects)  # It returns in a line that no breaker blocks.


# -- stop child with compensation ------------------------------------------------------------------
# Stops a running child job that has an undo (saga compensation), and keeps its result if the job
# completes anyway.
#
# An ordinary cancellation ends a job at once and discards what its worker reports later. But a
# plain function cannot be interrupted, and may still complete its work. So from feature level 12 on
# such a call is only asked to stop. It ends as completed or cancelled when its worker says which.

STOP_TIMEOUT_MS = 24 * 3_600_000  # After this time the call is cancelled whatever it does.


def must_finish(state: State, job_id: int) -> bool:
    """Return whether this job is a call that has begun, and whose undo needs its result."""
    callers = state.tables.callers.callers_of(job_id)
    if not any(row.calls[job_id].must_finish for row in callers):
        return False
    job = state.tables.jobs.get(job_id)
    return job is not None and job.attempt > 0


def cancel_awaits_report(state: State, job_id: int) -> bool:
    """Return whether a cancellation of this job has to wait for its worker's report. A second
    cancellation does not, unless it comes so soon that it may be a repeated request."""
    job = state.tables.jobs.row(job_id)
    if state.level < LEVEL_12 or job is None or job.state != lifecycle.RUNNING:
        return False
    stop_by_ms = job.extra.stop_by_ms if job.extra is not None else 0
    if stop_by_ms and state.now_ms >= stop_by_ms - STOP_TIMEOUT_MS + FORCE_AFTER_MS:
        return False
    callers = state.tables.callers.callers_of(job_id)
    return any(row.calls[job_id].undo is not None for row in callers)


def is_uninterruptible(state: State, job_id: int) -> bool:
    """Return whether this job is a call with an undo that was asked to stop. Its worker must not
    interrupt it, because work that it has done would then never be undone."""
    job = state.tables.jobs.row(job_id) if len(state.tables.callers) else None
    if state.level < LEVEL_12 or job is None or job.extra is None or not job.extra.stop_by_ms:
        return False
    callers = state.tables.callers.callers_of(job_id)
    return any(row.calls[job_id].undo is not None for row in callers)


def ask_to_stop(state: State, job: Job, effects: Effects) -> None:
    """Ask the worker to stop a running job. The job is not retried after this attempt."""
    extra = extra_of(job)
    if not extra.stop_by_ms:
        extra.stop_by_ms = state.now_ms + STOP_TIMEOUT_MS
        extra.stop_timer = state.timers.add(extra.stop_by_ms, STOP, [job.id])
        effects.jobs_stopping.append((job.worker_id, job.id, job.attempt))
