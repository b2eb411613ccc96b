"""Chooses when a job is due again if an adaptive limit excuses its outage error.

A job gets at most 20 free retries, including those of its steps and the attempts that a circuit
breaker has postponed. A job with 50 recorded attempts gets none. If long jobs keep a service full,
each recovery of the limit costs a waiting job a free retry, so that job can fail after about 15
hours.
"""

import random
from collections.abc import Sequence

from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import JobFailure
from cluster.machine.reducers.attempts.failed_attempts import DEADLINE_TEXT
from cluster.machine.reducers.jobs.ending.retry_limit import retry_limit
from cluster.machine.state import State
from cluster.machine.tables import Job
from quorate.wire.retry_backoff import retry_delay_ms


def free_retry_times(
    state: State,
    failures: Sequence[JobFailure],
    errors: Sequence[AttemptError],
    *,
    now_ms: int,
    rng: random.Random,
) -> tuple[int, ...]:
    """Return `FailByOutage.free_retries_ms` for these failures. A free retry has the delay of an
    ordinary one, also if the job has used up its retries."""
    errors_by_job = {error.job_id: error for error in errors}
    times = []
    for failure in failures:
        job = state.tables.jobs.get(failure.job_id)
        if job is None or not retry_limit(state, job):
            times.append(0)
            continue
        at_ms = failure.retry_at_ms or now_ms + _delay_ms(job, errors_by_job[job.id], rng)
        deadline_ms = job.extra.deadline_ms if job.extra is not None else 0
        is_late = 0 < deadline_ms <= at_ms or failure.error_message == DEADLINE_TEXT
        times.append(0 if is_late else at_ms)
    return tuple(times)


def _delay_ms(job: Job, error: AttemptError, rng: random.Random) -> int:
    retry = job.spec_row.spec.retry
    failures = job.failures + 1
    backoff_ms = retry_delay_ms(
        retry.strategy, failures, retry.base_ms, retry.max_ms, retry.jitter, rng
    )
    return error.delay_ms(backoff_ms)
