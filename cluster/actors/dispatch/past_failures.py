"""Finds the workers on which a job or its step has failed, so that the retry can go to others.

A retry always prefers the *untried* workers. While an untried worker that fits the job and does not
rest is connected, the retry *avoids* a worker where it has failed, even if it then has to wait:

* if that worker rests from the task, or
* if this is the last try, and an untried worker has a free slot or has recently started a job.

A step normally retries on its function's worker. If the retry avoids that worker, the function
suspends and resumes elsewhere. The step retries in place if the function cannot suspend, or if its
parallel steps still run 60 seconds after the backoff.
"""

from collections.abc import Mapping

from cluster.actors.dispatch.failed_releases import FAILURES
from cluster.machine.stored.durable.rows import FailedTries
lazy from cluster.actors.workers.registry import WorkerRegistry
lazy from cluster.actors.workers.session import Session
lazy from cluster.machine.stored.jobs.requirements import Wants
lazy from cluster.machine.stored.workers.tables.worker_sets import Workers
lazy from cluster.machine.tables import JobEntry, Tables

RECENT_START_MS = 60_000


def failed_tries_of(tables: Tables, job: JobEntry) -> FailedTries | None:
    """Return where a waiting job has failed. For a function that is suspended before the retry of a
    step, that is where the step has failed."""
    step = tables.functions.failed_steps.by_job.get(job.id)
    if step is not None and step.attempt == job.attempt:
        return step.tries
    if not job.failures or job.extra is None:  # A retry by hand resets the count.
        return None
    worker_ids = {each.worker_id for each in job.extra.attempts or () if each.outcome in FAILURES}
    return FailedTries(tuple(sorted(worker_ids)), job.failures >= job.spec_row.spec.max_retries)


def failed_workers(tries: FailedTries, sessions: Mapping[int, Session]) -> Workers:
    return sum([sessions[each].bit for each in tries.worker_ids if each in sessions])


def avoided_workers(
    registry: WorkerRegistry,
    lane: tuple[str, str],
    wants: Wants | None,
    tries: FailedTries,
    now_ms: int,
) -> Workers:
    """Return the workers that must not get the retry now."""
    pools = registry.capacity
    resting = pools.rests.workers_of(lane)
    if not (tries.is_last or resting):
        return 0
    suitable = pools.suitable(wants, pools.offering(lane, wants))
    failed = failed_workers(tries, registry.sessions) & suitable
    # A resting worker is no alternative, because the retries would wait for its pauses one by one.
    untried = suitable & ~failed & ~resting & ~pools.resting(lane, wants)
    if not untried:
        return 0
    if tries.is_last and pools.is_any_taking_jobs(untried, wants, now_ms - RECENT_START_MS):
        return failed
    return failed & resting
