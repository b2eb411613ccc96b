"""Cancels a function that has clean-up steps.

Such a function has saved a record of the kind CLEAN_UP, which exists from feature level 12 on. Its
job does not end when it is cancelled. Instead the cancellation becomes a record, which wakes the
function like the end of a wait. The job ends when the function reports that it has stopped.
"""

from __future__ import annotations

from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.ending.failed_attempts import due_now
from cluster.machine.state import State
from cluster.machine.tables import Job

# A second cancellation ends the clean-up only after this time, because clients repeat requests.
FORCE_AFTER_MS = 30_000


def cleans_up(state: State, job_id: int) -> bool:
    """Return whether cancelling this job now would leave it alive for its clean-up."""
    row = state.tables.functions.find(job_id)
    if row is None or not row.has_clean_up():
        return False
    earlier = row.cancellation()
    return earlier is None or state.now_ms - earlier.at_ms < FORCE_AFTER_MS


def has_clean_up(state: State, job_id: int) -> bool:
    row = state.tables.functions.find(job_id)
    return row is not None and row.has_clean_up()


def begin_clean_up(state: State, job: Job, reason: str, effects: Effects) -> bool:
    """Record a cancellation and wake the function for its clean-up. Return False, with nothing
    changed, if the job has to be cancelled at once instead."""
    if not cleans_up(state, job.id):
        return False
    table = state.tables.functions
    row = table.by_job[job.id]
    if row.cancellation() is not None:
        return True
    table.add(row, row.new_cancellation(reason, state.now_ms, job.attempt))
    if job.state == lifecycle.RUNNING:
        effects.functions_told.append((job.worker_id, job.id, job.attempt))
    elif job.state == lifecycle.RETRYING:
        due_now(state, job, effects)
    return True
