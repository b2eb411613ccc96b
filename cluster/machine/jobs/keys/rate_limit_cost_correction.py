"""Corrects a key's rate limiter when a running job reports its actual cost."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.feature_level_support import LEVEL_7
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.commands import CorrectCost
from cluster.machine.jobs.keys.limit_key_table import KeySet, subject_costs
from cluster.machine.limits.table import MS_NS

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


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
    """Store the actual cost, which later attempts also use, and adjust the rate limiter."""
    tables, job = state.tables, state.tables.jobs.row(command.job_id)
    if (
        job is None
        or job.state != lifecycle.RUNNING
        or job.attempt != command.attempt
        or command.worker_id not in (0, job.worker_id)
    ):
        return Rejected.STALE_ATTEMPT
    row = tables.job_keys.jobs.get(job.id)
    key_set = row.keys if row is not None else KeySet(())
    old = next((key for key in key_set.keys if key.name == command.key), None)
    if old is None:
        return Rejected.UNKNOWN_KEY
    keys = tuple(replace(key, cost=command.cost) if key is old else key for key in key_set.keys)
    if state.level >= LEVEL_7:
        tables.job_keys.change(job.id, replace(key_set, keys=keys))
    else:  # the old behaviour, which may free the job's concurrency slot
        tables.job_keys.drop(job.id)
        tables.job_keys.put(job.id, replace(key_set, keys=keys))
    for subject, _ in tables.declared_limits.with_scoped(job.spec_row.lane, subject_costs([old])):
        limit = tables.limits.of_key(subject)
        if limit is not None and limit.rate.count:
            now_ns = state.now_ms * MS_NS
            tables.starts.correct(subject, limit.rate, command.cost - old.cost, now_ns)
            tables.job_keys.freed.append(subject)
    return DONE
