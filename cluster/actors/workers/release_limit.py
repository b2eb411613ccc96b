"""Bounds how often a job is requeued without a result, which otherwise uses no retry."""

from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.reducers.attempts.failed_attempts import made_progress
from cluster.machine.state import State

RELEASES_MAX = 20  # in a row
MESSAGE = (
    f"the job came back without a result {RELEASES_MAX + 1} times in a row, from workers that were "
    "not stopping: check their logs, and that the timeout lets the job start"
)


def excess_releases(state: State, job_ids: list[int], attempts: list[int]) -> list[AttemptError]:
    """Return failures for those of these released attempts that follow RELEASES_MAX others."""
    return [
        AttemptError(job_id, attempt, "released_too_often", MESSAGE)
        for job_id, attempt in zip(job_ids, attempts, strict=True)
        if attempt > RELEASES_MAX and _releases_in_a_row(state, job_id) >= RELEASES_MAX
    ]


def _releases_in_a_row(state: State, job_id: int) -> int:
    """Count the job's latest releases. Those by workers that have stopped since do not count, so a
    job survives any number of deployments."""
    job, count = state.tables.jobs.get(job_id), 0
    if job is None or job.extra is None or made_progress(state, job):
        return 0
    for age, earlier in enumerate(reversed(job.extra.attempts or ()), 1):
        if earlier.outcome != "released" or earlier.number != job.attempt - age:
            break
        worker = state.tables.workers.get(earlier.worker_id)
        count += worker is not None and not worker.draining
    return count
