"""Idempotency keys of requests and unique keys of jobs.

An idempotency key stores the result of one submission. A unique key identifies one live job and
outlives it by its TTL, unless `dead_holders` frees it. Both are replicated, so they survive a
failover.

A cache key is a unique key that no dead letter keeps, whatever its effects. Its stored form
ends with `CACHE_KEY_SUFFIX`, which the API writes from level 12 on.
"""

from msgspec.structs import replace

from cluster.machine.base.command_results import Rejected, Submitted
from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_12, LEVEL_13, LEVEL_18
from cluster.machine.base.schedule_timing_types import KEY_BUCKET_MS
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import SubmitJobs
from cluster.machine.reducers.jobs.keys.dead_holders import is_free
from cluster.machine.reducers.jobs.keys.repeatable_requests import (
    OWNER_SEPARATOR,
    RENEWAL_MS,
    may_be_repeated,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SingleJob
from cluster.machine.stored.jobs.rows import PACKED_LIFETIME_MS, REQUEST, UNIQUE
from cluster.machine.stored.jobs.storage.rows import JobExtra
from cluster.machine.stored.jobs.tables.keys import ERASED, KeyRecord, UniqueRecord
from cluster.machine.stored.jobs.tables.outbox_deduplication import NUMBERED_PREFIX, Relays
from quorate.wire.parsing.encoded_attributes import SCOPE_SEPARATOR, is_cache_key

KEYS_PER_YIELD = 500


def find_prior_result(state: State, command: SubmitJobs | SingleJob) -> Submitted | Rejected | None:
    """Return the earlier result for this idempotency key, a refusal if the request differs, or
    None."""
    if command.request_key.startswith(NUMBERED_PREFIX) and state.level >= LEVEL_10:
        return state.tables[Relays].stored_result(command.request_key)
    record = state.tables.requests.get(command.request_key)
    if record is None:
        return None
    if record.fingerprint != command.fingerprint:
        return Rejected.KEY_MISMATCH
    return Submitted(record.first, record.count, record.ids, replayed=True)


def remember_request(state: State, command: SubmitJobs | SingleJob, result: Submitted) -> None:
    if command.request_key.startswith(NUMBERED_PREFIX) and state.level >= LEVEL_10:
        state.tables[Relays].remember(command.request_key, result)
        return
    if not (command.request_ttl_ms or getattr(command, "groups", True)) and state.level >= LEVEL_12:
        return  # The client only asked whether the key is known. A retry must find it unused.
    expires_ms = max(state.now_ms + command.request_ttl_ms, 1)  # 0 would mean never
    record = KeyRecord(command.fingerprint, result.first, result.count, result.ids, expires_ms)
    keep_until_expiry(state, REQUEST, command.request_key, record)


def form_in_use(state: State, queue: str, key: str) -> str:
    """Return the form of a unique key that an unfinished job of this queue has, or else `key`.

    A key is stored with or without its queue, depending on the submitter's API key. Two requests
    that were in flight together may have chosen different forms.
    """
    return forms_in_use(state, queue, [key])[0]


def forms_in_use(state: State, queue: str, keys: list[str]) -> list[str]:
    """Return `form_in_use` for each key."""
    if state.level < LEVEL_13:
        return keys
    tables, scope = state.tables, queue + SCOPE_SEPARATOR
    others = [key.removeprefix(scope) if key.startswith(scope) else scope + key for key in keys]
    if tables.uniques.plain.keys().isdisjoint(others) and not (
        tables.dead.has_any_key(others) or tables.stopping.has_any_key(others)
    ):
        return keys
    return [
        other if _is_used_in(state, queue, other) and not _is_used_in(state, queue, key) else key
        for key, other in zip(keys, others, strict=True)
    ]


def _is_used_in(state: State, queue: str, key: str) -> bool:
    """Return whether the key leads to a live job, stopping job or dead letter of this queue."""
    tables = state.tables
    job_id = tables.stopping.last_of_key(key, state.next_job_id) or tables.dead.last_of_key(
        key, state.next_job_id
    )
    if record := tables.uniques.get(key) if job_id else tables.uniques.plain.get(key):
        job_id = record.job_id
    if (entry := tables.jobs.find(job_id)) is not None:
        return entry.spec_row.spec.queue == queue
    stopping = tables.stopping.by_job.get(job_id)
    letter = tables.dead.get(job_id) if stopping is None else stopping.letter
    return letter is not None and letter.job.spec_row.spec.queue == queue


def acquire_unique(state: State, key: str, job_id: int) -> None:
    state.tables.uniques[key] = UniqueRecord(job_id, 0)


def can_reacquire(state: State, extra: JobExtra, job_id: int) -> bool:
    """Return whether a finished job may be restored under its unique key. It may if no other job
    holds the key, or if a live job is queued behind this one."""
    record, live = state.tables.uniques.get(extra.unique_key), state.tables.jobs
    if record is None or record.job_id == job_id or is_free(state, record):
        return True
    return any(
        successor_id in live for successor_id in state.tables.dependents.queued_behind(job_id)
    )


def reacquire_unique(state: State, key: str, job_id: int) -> None:
    record = state.tables.uniques.get(key)
    if record is None or record.job_id == job_id or is_free(state, record):
        acquire_unique(state, key, job_id)


def keep_erased_key(state: State, key: str, erased_id: int) -> None:
    """Keep the key of an erased job or workflow taken for the rest of its TTL, however the work
    has ended, so that a late duplicate does not bring its data back."""
    record = state.tables.uniques.get(key)
    if record is not None and record.job_id == erased_id and record.end:
        keep_until_expiry(state, UNIQUE, key, replace(record, end=record.end | ERASED))


def free_unique(state: State, key: str, job_id: int) -> None:
    """End the TTL of a finished job's unique key, so that a new job can repeat its work."""
    record = state.tables.uniques.get(key) if key else None
    if record is not None and record.job_id == job_id:
        del state.tables.uniques[key]


def drop_cache_key(state: State, extra: JobExtra | None, job_id: int) -> None:
    """Take away the cache key of a job that gets another payload, because the key stands for the
    old arguments."""
    if extra is not None and is_cache_key(extra.unique_key):
        release_unique(state, extra, job_id)
        extra.unique_key = ""


def release_unique(state: State, extra: JobExtra, job_id: int, has_completed: bool = False) -> None:
    """Release a finished job's unique key, immediately or after its TTL. If the job had a
    predecessor that is still live, the key returns to the predecessor."""
    uniques, is_in_order = state.tables.uniques, state.tables.dependents.predecessor(job_id)
    record = uniques.plain.get(extra.unique_key) or uniques.get(extra.unique_key)
    if record is None or record.job_id != job_id:
        return
    if is_in_order and (predecessor_id := live_predecessor(state, extra.unique_key, job_id)):
        acquire_unique(state, extra.unique_key, predecessor_id)
    elif extra.unique_ttl_ms <= 0 or (not has_completed and is_cache_key(extra.unique_key)):
        del state.tables.uniques[extra.unique_key]
    else:
        record = ended_record(state, job_id, state.now_ms + extra.unique_ttl_ms, has_completed)
        keep_until_expiry(state, UNIQUE, extra.unique_key, record)


def ended_record(state: State, job_id: int, expires_ms: int, has_completed: bool) -> UniqueRecord:
    is_dead = not has_completed and state.level >= LEVEL_18
    return UniqueRecord(job_id, expires_ms, lifecycle.FAILED if is_dead else 0)


def keep_until_expiry(
    state: State, prefix: str, key: str, record: KeyRecord | UniqueRecord
) -> None:
    """Store a key in the table with this prefix, and arrange for its expiry."""
    table = state.tables.key_tables[prefix]
    is_renewable = OWNER_SEPARATOR in key  # Packed keys expire unseen.
    if state.level >= LEVEL_13 and not is_renewable and _is_worth_packing(state, prefix, record):
        table.pack(key, record)
        state.timers.expire_packed_keys(record.expires_ms)
    else:
        table[key] = record
        state.timers.expire_key(prefix + key, record.expires_ms)


def _is_worth_packing(state: State, prefix: str, record: KeyRecord | UniqueRecord) -> bool:
    lifetime_ms = record.expires_ms - state.now_ms
    return lifetime_ms >= PACKED_LIFETIME_MS[prefix] or (lifetime_ms > 0 and record.weight > 1)


def pack_plain_keys(state: State) -> Yielding[None]:
    """Pack the keys that were stored below level 13."""
    for prefix, table in state.tables.key_tables.items():
        for count, key in enumerate([*table.plain], 1):
            if _is_worth_packing(state, prefix, record := table.plain[key]):
                keep_until_expiry(state, prefix, key, record)
            if not count % KEYS_PER_YIELD:
                yield
    tables = state.tables.key_tables
    yield from state.timers.retain_keys(
        lambda key: key[:2] not in tables or key[2:] in tables[key[:2]].plain
    )


def expire_packed_keys(state: State) -> Yielding[None]:
    """Delete the packed keys that are due. Like plain keys, they expire on whole seconds."""
    for table in state.tables.key_tables.values():
        yield from table.expire(state.now_ms - state.now_ms % KEY_BUCKET_MS)
    arm_packed_keys(state)


def arm_packed_keys(state: State) -> None:
    state.timers.packed_keys_due_ms = 0
    for table in state.tables.key_tables.values():
        if expires_ms := table.next_expiry_ms():
            state.timers.expire_packed_keys(expires_ms)


def expire_keys(state: State, bucket_ms: int) -> list[str]:
    """Delete the idempotency and unique keys whose shared expiry timer is due at `bucket_ms`,
    except renewed ones. Return the timer's keys that belong to other tables, sorted so that all
    replicas agree."""
    other_keys: set[str] = set()
    for prefixed in state.timers.take_keys(bucket_ms):
        prefix, key = prefixed[:2], prefixed[2:]
        if prefix not in (REQUEST, UNIQUE):
            other_keys.add(prefixed)
            continue
        table = state.tables.key_tables[prefix].plain
        record = table.get(key)
        if record is None or not 0 < record.expires_ms <= bucket_ms:
            continue
        if prefix == REQUEST and OWNER_SEPARATOR in key and may_be_repeated(state, key):
            renewed = replace(record, expires_ms=state.now_ms + RENEWAL_MS)
            keep_until_expiry(state, prefix, key, renewed)
        else:
            del table[key]
    return sorted(other_keys)


# Finds a job's predecessor among the jobs with the same unique key: see `in_order_and_debounce`.
#
# A predecessor may be cancelled or expire while it waits, a cancelled attempt may still be running,
# and dead letters block jobs in strict order. So when a job ends, its successor looks up what it
# must wait for next.


def next_predecessor(
    state: State, key: str, job_id: int, predecessor_id: int, *, is_strict: bool
) -> int:
    """Return the predecessor that `job_id` must now wait for among the jobs that run in order under
    a unique key, or 0. The search goes back from `predecessor_id` and skips jobs that have
    ended."""
    tables = state.tables
    stopping, dead = tables.stopping, tables.dead
    while predecessor_id and not (
        predecessor_id in tables.jobs
        or predecessor_id in stopping.by_job
        or (is_strict and predecessor_id in dead)
    ):
        predecessor_id = tables.dependents.predecessor(predecessor_id)
    if not predecessor_id:
        predecessor_id = stopping.last_of_key(key, job_id)
    if not predecessor_id and is_strict:
        predecessor_id = dead.last_of_key(key, job_id)
    return predecessor_id


def stopping_predecessor(state: State, key: str, job_id: int) -> int:
    """Return the cancelled job of this key whose attempt a new job must wait for, or 0."""
    stopping = state.tables.stopping
    return stopping.last_of_key(key, job_id) if stopping.by_job and state.level >= LEVEL_18 else 0


def live_predecessor(state: State, key: str, job_id: int) -> int:
    """Return the job's nearest live predecessor with this key, or 0 if there is none."""
    live, predecessor_id = state.tables.jobs, state.tables.dependents.predecessor(job_id)
    while predecessor_id and predecessor_id not in live:
        predecessor_id = state.tables.dependents.predecessor(predecessor_id)
    extra = live[predecessor_id].extra if predecessor_id else None
    return predecessor_id if extra is not None and extra.unique_key == key else 0
