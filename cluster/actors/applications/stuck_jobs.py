"""Recognizes a job that waits for an operator, because all live code has handed it back."""

from cluster.actors.applications.unfit_arguments import has_worker_to_try
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT
from quorate.wire.durable import REPLAY_DIVERGED


def last_error_type(state: State, job_id: int) -> str:
    """Return the error type of a live job's last attempt, or "" if there is none."""
    job = state.tables.jobs.row(job_id)
    if job is None or job.extra is None or not job.extra.attempts:
        return ""
    last = job.extra.attempts[-1]
    # An attempt that ends in a suspension adds no record.
    return last.error_type if last.number == job.attempt else ""


def is_stuck(state: State, job_id: int) -> bool:
    if last_error_type(state, job_id) not in (ARGUMENTS_DO_NOT_FIT, REPLAY_DIVERGED):
        return False
    job = state.tables.jobs[job_id]
    return job.state != lifecycle.RUNNING and not has_worker_to_try(state, job)
