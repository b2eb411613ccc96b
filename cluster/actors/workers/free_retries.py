"""Chooses when a job is due again if an adaptive limit excuses its outage error."""

from __future__ import annotations

import random
from collections.abc import Sequence

from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import JobFailure
from cluster.machine.jobs.ending.failed_attempts import DEADLINE_TEXT
from cluster.machine.jobs.ending.retry_limit import retry_limit
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.policy.retry_backoff import retry_delay_ms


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
    requested_delays_ms = {error.job_id: error.retry_after_ms for error in errors}
    times = []
    for failure in failures:
        job = state.tables.jobs.get(failure.job_id)
        if job is None or not retry_limit(state, job):
            times.append(0)
            continue
        at_ms = failure.retry_at_ms or now_ms + _delay_ms(job, requested_delays_ms[job.id], rng)
        deadline_ms = job.extra.deadline_ms if job.extra is not None else 0
        is_late = 0 < deadline_ms <= at_ms or failure.error_message == DEADLINE_TEXT
        times.append(0 if is_late else at_ms)
    return tuple(times)


def _delay_ms(job: Job, requested_ms: int | None, rng: random.Random) -> int:
    if requested_ms is not None:
        return requested_ms
    retry = job.spec_row.spec.retry
    failures = job.failures + 1
    return retry_delay_ms(retry.strategy, failures, retry.base_ms, retry.max_ms, retry.jitter, rng)
