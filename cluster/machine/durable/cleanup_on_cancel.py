"""Cancels a durable function that has clean-up steps, or a child job that has an undo.

Such a function has saved a record of the kind CLEAN_UP, which exists from feature level 12 on. Its
job does not end when it is cancelled. Instead the cancellation becomes a record, which wakes the
function like the end of a wait. The job ends when the function reports that it has stopped.
"""

from __future__ import annotations

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.create_cancel_expire import extra_of
from cluster.machine.jobs.ending.failed_attempts import make_due_now
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.time.replicated_timers import STOP

# A second cancellation ends the clean-up only after this time, because clients repeat requests.
FORCE_AFTER_MS = 30_000


def would_clean_up(state: State, job_id: int) -> bool:
    """Return whether cancelling this job now would leave it alive for its clean-up."""
    row = state.tables.functions.find(job_id)
    if row is None or not row.has_clean_up():
        return False
    cancellation = row.cancellation()
    return cancellation is None or state.now_ms - cancellation.at_ms < FORCE_AFTER_MS


def has_clean_up(state: State, job_id: int) -> bool:
    row = state.tables.functions.find(job_id)
    return row is not None and row.has_clean_up()


def begin_clean_up(state: State, job: Job, reason: str, effects: Effects) -> bool:
    """Record a cancellation and wake the function for its clean-up. Return False, with nothing
    changed, if the job has to be cancelled at once instead."""
    if not would_clean_up(state, job.id):
        return False
    table = state.tables.functions
    row = table.by_job[job.id]
    if row.cancellation() is not None:
        return True
    table.add(row, row.new_cancellation(reason, state.now_ms, job.attempt))
    if job.state == lifecycle.RUNNING:
        effects.functions_woken.append((job.worker_id, job.id, job.attempt))
    elif job.state == lifecycle.RETRYING:
        make_due_now(state, job, effects)
    return True


# -- stop child with compensation ------------------------------------------------------------------
# Stops a running child job that has an undo (saga compensation), and keeps its result if the job
# completes anyway.
#
# An ordinary cancellation ends a job at once and discards what its worker reports later. But a
# plain function cannot be interrupted, and may still complete its work. So from feature level 12 on
# such a call is only asked to stop. It ends as completed or cancelled when its worker says which.

STOP_TIMEOUT_MS = 24 * 3_600_000  # After this time the call is cancelled whatever it does.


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
