"""Stores the idempotency keys of a run of single submissions in one step."""

from __future__ import annotations

from cluster.machine.jobs.keys.key_table import KeyRecord
from cluster.machine.jobs.keys.outbox_deduplication import NUMBERED_PREFIX
from cluster.machine.jobs.keys.unique_and_idempotency_keys import (
    PACKED_LIFETIME_MS,
    REQUEST,
    keep_until_expiry,
)
from cluster.machine.jobs.single_submissions import SingleJob
from cluster.machine.state import State


def remember_if_all_new(state: State, jobs: list[SingleJob]) -> bool:
    """Do `remember_request` for requests whose jobs will get the next ids. Return False, and store
    nothing, unless their keys are all ordinary, distinct and unknown, and have the same TTL."""
    ttl_ms, table = jobs[0].request_ttl_ms, state.tables.requests
    expires_ms = max(state.now_ms + ttl_ms, 1)
    records = {
        job.request_key: KeyRecord(job.fingerprint, job_id, 1, None, expires_ms)
        for job_id, job in enumerate(jobs, state.next_job_id)
        if job.request_ttl_ms == ttl_ms
    }
    if "" in records:
        return not any(job.request_key for job in jobs)
    keys = [*records]
    if len(keys) < len(jobs) or NUMBERED_PREFIX in "".join(keys) or table.has_any(keys):
        return False
    if ttl_ms >= PACKED_LIFETIME_MS[REQUEST]:
        for key, record in records.items():
            keep_until_expiry(state, REQUEST, key, record)
    else:
        table.plain.update(records)
        state.timers.expire_keys([REQUEST + key for key in keys], expires_ms)
    return True
