"""Derives the key seed of a call from its caller, also for calls whose seed was not recorded."""

import re
from hashlib import blake2b

from msgspec import msgpack

from cluster.machine.reducers.journals.steps_kept_on_retry import calls_without_seeds
from cluster.machine.stored.durable.rows import CallSeed, Function, Repair
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.tables import Job
from quorate.wire.durable import default_key_seed

Origin = tuple[object, ...]

JOB_ID = re.compile(rb'\{"id":"(\d+)"')  # The beginning of an encoded `JobEnd`.
JOB_ID_BYTES = 32


def seed_of(origin: Origin) -> str:
    return blake2b(msgpack.encode(origin), digest_size=16).hexdigest()


def call_origin(caller: Job, row: Function, name: bytes, restarts: int) -> Origin:
    cancelled = (row.repair or Repair()).times_cancelled(name)
    return CALLS, row.key_seed or (caller.id, caller.created_ms), restarts, name, cancelled


def recover_call_seeds(caller: Job, row: Function) -> None:
    """Derive the keys of `calls_without_seeds` from their records, which have the id of the job
    and the time of its creation."""
    repair = row.repair or Repair()
    kept = {each.name for each in row.records[: repair.kept_count]}
    for record in calls_without_seeds(row):
        if found := JOB_ID.match(bytes(record.value[:JOB_ID_BYTES])):
            job_id = int(found[1])
            created_ms = record.at_ms - record.took_ms
            restarts = (repair.key_round or 0) if record.name in kept else row.restarts
            named_seed = seed_of(call_origin(caller, row, record.name, restarts))
            seed = default_key_seed(job_id, created_ms)
            row.call_seeds = row.call_seeds or {}
            row.call_seeds[record.name] = CallSeed(
                record.name, seed, public_job=job_id, earlier=(created_ms, named_seed)
            )
