"""Decides whether a durable function retains its locks when an attempt ends.

A replay continues with the results of earlier steps. If another job had the lock in between, those
results may be out of date, and an update is lost. So once a function has completed a step or call
under a lock, a semaphore or a concurrency limit of 1, it retains them until the job ends. Only a
wait that its own code asks for releases them earlier. While the function is stalled, other jobs may
use the place of its task or queue: see `place_holders`.
"""

from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.durable.lock_holders import LockHolder
from cluster.machine.durable.step_journal import ENDED
from cluster.machine.jobs.assignment_limit_checks import job_limit_checks
from cluster.machine.limits.table import LimitSubject
from cluster.machine.state import State
from cluster.machine.tables import Job, Tables


def retain_locks(state: State, job: Job) -> None:
    """Let a function whose attempt is ending retain its locks and places, if it needs them."""
    if state.level < LEVEL_18:
        return
    tables = state.tables
    if job.id in tables.lock_holders.by_job or has_exclusive_step(tables, job):
        tables.lock_holders.put(LockHolder(job.id, _limits_of_one(tables, job)))


def has_exclusive_step(tables: Tables, job: Job) -> bool:
    """Return whether the job's latest attempt has completed a step or call under a lock, a
    semaphore or a concurrency limit of 1."""
    row = tables.functions.find(job.id)
    if row is None or not (job.id in tables.lock_queues.by_job or _limits_of_one(tables, job)):
        return False
    of_attempt = (each for each in reversed(row.records) if each.attempt == job.attempt)
    return any(each.has_effect or each.kind == ENDED for each in of_attempt)


def _limits_of_one(tables: Tables, job: Job) -> tuple[LimitSubject, ...]:
    """An adaptive limit that is lowered to 1 does not count, because no code can rely on it."""
    checks = job_limit_checks(tables, job.spec_row.lane, tables.job_keys.asks(job.id))
    return tuple(
        check.subject
        for check in checks
        if check.limit.concurrency == 1
        and not check.is_temporary
        and check.subject not in tables.limits.lowered
    )
