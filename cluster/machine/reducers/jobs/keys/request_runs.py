"""Stores and releases the keys of a run of jobs in one step. Each function leaves the same state as
the functions of `unique_and_idempotency_keys` do for one job after the other."""

from collections import deque
from itertools import repeat
from typing import Any

from cluster.machine.base.command_results import Submitted
from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import (
    forms_in_use,
    release_unique,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import SingleJob
from cluster.machine.stored.jobs.rows import PACKED_LIFETIME_MS, REQUEST, UNIQUE
from cluster.machine.stored.jobs.storage.rows import JobExtra
from cluster.machine.stored.jobs.tables.keys import KeyRecord, UniqueRecord
from cluster.machine.stored.jobs.tables.outbox_deduplication import NUMBERED_PREFIX
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR


def are_requests_new(state: State, jobs: list[SingleJob]) -> bool:
    """Return whether no request has an idempotency key, or else whether the keys are all ordinary,
    distinct and unknown, and have the same TTL."""
    ttl_ms = jobs[0].request_ttl_ms
    keys = [job.request_key for job in jobs if job.request_ttl_ms == ttl_ms]
    if "" in keys:
        return not any(job.request_key for job in jobs)
    if len({*keys}) < len(jobs) or NUMBERED_PREFIX in "".join(keys):
        return False
    return not state.tables.requests.has_any(keys)


def remember_new_requests(state: State, jobs: list[SingleJob], results: list[Submitted]) -> None:
    """Do `remember_request` for requests that have passed `are_requests_new`."""
    if not jobs[0].request_key:
        return
    expires_ms = max(state.now_ms + jobs[0].request_ttl_ms, 1)
    records = [
        KeyRecord(job.fingerprint, result.first, result.count, result.ids, expires_ms)
        for job, result in zip(jobs, results, strict=True)
    ]
    _keep_new_until(state, REQUEST, [job.request_key for job in jobs], records, expires_ms)


def _keep_new_until(
    state: State, prefix: str, keys: list[str], records: list[Any], expires_ms: int
) -> None:
    table = state.tables.key_tables[prefix]
    if _are_packed(state, prefix, expires_ms - state.now_ms):
        table.pack_new(keys, records)
        state.timers.expire_packed_keys(expires_ms)
    else:
        table.plain.update(zip(keys, records, strict=True))
        state.timers.expire_keys([prefix + key for key in keys], expires_ms)


def _are_packed(state: State, prefix: str, ttl_ms: int) -> bool:
    return ttl_ms >= PACKED_LIFETIME_MS[prefix] and state.level >= LEVEL_13


def are_unique_keys_free(state: State, queue: str, keys: list[str]) -> bool:
    """Return whether these unique keys are distinct and unused, in each of their forms."""
    if not all(keys) or len({*keys}) < len(keys) or state.tables.uniques.has_any(keys):
        return False
    if state.tables.stopping.has_any_key(keys):
        return False
    if not state.tables.keys.limited:
        return True
    scoped = map((queue + SCOPE_SEPARATOR).__add__, keys)
    return {*keys}.isdisjoint(scoped) and forms_in_use(state, queue, keys) == keys


def release_completed(state: State, job_ids: list[int], extras: list[JobExtra]) -> None:
    """Do `release_unique` for completed jobs that have no predecessors."""
    held = state.tables.uniques.plain
    ttl_ms = extras[0].unique_ttl_ms
    keys = [extra.unique_key for extra in extras if extra.unique_ttl_ms == ttl_ms]
    holders = [record.job_id for record in filter(None, map(held.get, keys))]
    if holders == job_ids and _are_packed(state, UNIQUE, ttl_ms):
        deque(map(held.pop, keys), maxlen=0)
        expires_ms = state.now_ms + ttl_ms
        records = [*map(UniqueRecord, job_ids, repeat(expires_ms))]
        _keep_new_until(state, UNIQUE, keys, records, expires_ms)
        return
    for job_id, extra in zip(job_ids, extras, strict=True):
        if extra.unique_key:
            release_unique(state, extra, job_id, has_completed=True)
