"""Corrects a key's rate limiter and budget when a running job reports its actual cost."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_7
from cluster.machine.reducers.limits.budgets import correct_charge
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import CorrectCost
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.tables.limit_keys import subject_costs
from cluster.machine.stored.limits.rows import MS_NS


def would_free_slot(state: State, job_id: int) -> bool:
    """Return whether a cost correction would wrongly free the job's concurrency slot. Below level
    LEVEL_7 that happens to the only job of a key value. A node that loads a snapshot would
    count the slot again and diverge."""
    tables, row = state.tables, state.tables.job_keys.jobs.get(job_id)
    if state.level >= LEVEL_7 or row is None or row.jobs > 1:
        return False
    sole_subjects = [usage.subject for usage in row.places if usage.jobs + usage.sets == 1]
    limits = map(tables.limits.of_key, sole_subjects)
    return any(limit is not None and limit.concurrency for limit in limits)


@reduces(CorrectCost)
def correct_cost(state: State, command: CorrectCost, effects: Effects) -> Result:
    """Charge the difference between the reported total and the job's charge so far."""
    tables, job = state.tables, state.tables.jobs.row(command.job_id)
    if job is None or job.attempt != command.attempt or not _may_report(state, job, command):
        return Rejected.STALE_ATTEMPT
    key = next((key for key in tables.job_keys.of(job.id) if key.name == command.key), None)
    if key is None:
        return Rejected.UNKNOWN_KEY
    if state.level >= LEVEL_18:
        is_durable = job.id in tables.functions.declarations.by_job
        correct_charge(state, job, key, command.cost, is_durable=is_durable)
        units = tables.job_keys.charges.replace_total(job, key, command.cost, is_durable=is_durable)
        if not units:
            return DONE
    else:
        units = command.cost - key.cost
        _replace_estimate(state, command)
    for subject, _ in tables.declared_limits.with_scoped(job.spec_row.lane, subject_costs([key])):
        limit = tables.limits.of_key(subject)
        if limit is not None and limit.rate.count:
            tables.starts.correct(subject, limit.rate, units, state.now_ms * MS_NS)
            tables.job_keys.freed.append(subject)
    return DONE


def _may_report(state: State, job: Job, command: CorrectCost) -> bool:
    """A function's report travels beside its steps, so it may arrive after the suspension."""
    if job.state == lifecycle.RUNNING:
        return command.worker_id in (0, job.worker_id)
    return state.level >= LEVEL_18 and state.tables.functions.is_suspended(job.id, job.attempt)


def _replace_estimate(state: State, command: CorrectCost) -> None:
    """Below level 18, the reported cost is also the estimate of later attempts."""
    job_keys = state.tables.job_keys
    key_set = job_keys.jobs[command.job_id].keys
    keys = tuple(
        replace(key, cost=command.cost) if key.name == command.key else key for key in key_set.keys
    )
    if state.level >= LEVEL_7:
        job_keys.change(command.job_id, replace(key_set, keys=keys))
    else:  # the old behaviour, which may free the job's concurrency slot
        job_keys.swap(command.job_id, replace(key_set, keys=keys))
