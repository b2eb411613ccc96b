"""Recovers the key seeds of calls that completed before feature level 15, which did not keep them.

The record of such a call has the id of its job, and the time at which the call created that job.
The seed also depends on the caller's restarts, so only calls from before the first one qualify.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from hashlib import blake2b
from typing import TYPE_CHECKING

from msgspec import msgpack

from cluster.machine.durable.child_call_table import CALLS
from cluster.machine.durable.step_journal import (
    ENDED,
    SEEDED_MARK,
    CallSeed,
    Function,
    Record,
    Repair,
)
from cluster.machine.durable.steps_kept_on_retry import is_undone
from quorate.wire.durable import default_key_seed

if TYPE_CHECKING:
    from cluster.machine.tables import Job

Origin = tuple[object, ...]

ENCRYPTED = b'"qbox-'  # The beginning of an envelope, which differs for each call of a name.
JOB_ID = re.compile(rb'\{"id":"(\d+)"')  # The beginning of an encoded `JobEnd`.
JOB_ID_BYTES = 32


def seed_of(origin: Origin) -> str:
    return blake2b(msgpack.encode(origin), digest_size=16).hexdigest()


def call_origin(caller: Job, row: Function, name: bytes, restarts: int) -> Origin:
    cancelled = (row.repair or Repair()).times_cancelled(name)
    return CALLS, row.key_seed or (caller.id, caller.created_ms), restarts, name, cancelled


def calls_without_seeds(row: Function) -> Iterator[tuple[Record, bool]]:
    """Yield the record of each such call, and whether its seed can be recovered."""
    seeded = {each.name for each in (row.call_seeds or {}).values()}
    kept_count = row.repair.kept_count if row.repair and row.restarts == 1 else 0
    for number, record in enumerate(row.records):
        if record.kind != ENDED or is_undone(record) or not record.attempt:
            continue
        if record.event_number != SEEDED_MARK and record.name not in seeded:
            is_first_round = not row.restarts or record.attempt == 1 or number < kept_count
            yield record, is_first_round and not record.name.startswith(ENCRYPTED)


def recover_call_seeds(caller: Job, row: Function) -> None:
    """Call this before a retry trims the records."""
    for record, is_known in calls_without_seeds(row):
        if is_known and (job_id := JOB_ID.match(bytes(record.value[:JOB_ID_BYTES]))):
            created_ms = record.at_ms - record.took_ms
            seed = default_key_seed(int(job_id[1]), created_ms)
            named_seed = seed_of(call_origin(caller, row, record.name, restarts=0))
            row.call_seeds = row.call_seeds or {}
            row.call_seeds[record.name] = CallSeed(record.name, seed, named_seed, created_ms)
