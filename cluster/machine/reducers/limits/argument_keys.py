"""Keeps the limit keys that a task declares as paths in step with each job's payload.

If a request names the job and its payload, the leader reads the keys and puts them in the command.
The state machine reads them only where it decides on the payload: for steps, items, follow-up jobs
and debounced jobs. It cannot read an encrypted payload or declaration.

A value that is no valid key, such as a very long text, is replaced by its digest.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from msgspec import DecodeError, Struct, json
from msgspec.structs import astuple

from cluster.machine.base.feature_levels import LEVEL_15, LEVEL_18
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import (
    KEYS_MAX,
    GivenCost,
    JobKey,
    JobSpec,
    KeyChange,
    KeyChanges,
    KeySet,
)
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys, marked_costs
from cluster.machine.stored.tasks.tables import row_name
from quorate.wire.key_paths import key_in
from quorate.wire.parsing.nesting_depth import is_too_deep

ANY_QUEUE = "*"
ENVELOPE_MARK = b"qbox-"  # Where encryption is on, plain text never contains it.


class ArgumentKey(NamedTuple):
    name: str  # with the tenant's prefix
    paths: Sequence[Sequence[str]]  # empty if a function computes the key
    cost: int


def argument_keys(
    tenant: str,
    paths: Mapping[str, list[list[str]]] | None,
    costs: Mapping[str, int] | None,
    level: int,
) -> list[ArgumentKey]:
    costs = marked_costs(costs) if costs and level >= LEVEL_18 else costs
    prefix = f"{tenant}." if tenant else ""
    return [
        ArgumentKey(prefix + name, each, (costs or {}).get(name, 1))
        for name, each in (paths or {}).items()
    ]


def key_changes(
    declared: Iterable[ArgumentKey], keys: Iterable[JobKey], old_payload: bytes, payload: bytes
) -> KeyChanges:
    """Return how a job's keys change with its payload. While an argument stays the same, its key
    keeps the value that a caller may have chosen."""
    costs = {key.name: key.marked_cost for key in keys}
    changes = []
    for name, paths, cost in declared:
        value = key_in(payload, paths)
        old_value = key_in(old_payload, paths) if name in costs else None
        if value != old_value:
            kept = costs.get(name, cost)
            changes.append(KeyChange(name, value or "", int(kept), kept is GivenCost.ONE))
    return tuple(changes)


def replacing_keys(old: Iterable[JobKey], new: KeySet | None) -> KeyChanges:
    """Return the changes that turn the old keys into the new keys."""
    removals = [KeyChange(key.name) for key in old]
    keys = () if new is None else new.keys
    return (*removals, *(KeyChange(*astuple(key)) for key in keys))


def changed_keys(keys: Iterable[JobKey], changes: KeyChanges) -> tuple[JobKey, ...]:
    by_name = {key.name: key for key in keys}
    for change in changes:
        by_name.pop(change.name, None)
        if change.value and len(by_name) < KEYS_MAX:
            by_name[change.name] = JobKey(*astuple(change))
    return tuple(by_name[name] for name in sorted(by_name))


def change_keys(table: JobKeys, job_id: int, changes: KeyChanges) -> None:
    """Change the keys of a job that neither runs nor is in the leader's ready queues yet."""
    if not changes:
        return
    keys = changed_keys(table.of(job_id), changes)
    wants = table.wants(job_id)
    if keys or wants is not None:
        table.swap(job_id, KeySet(keys, wants))
    else:
        table.drop(job_id)


def add_argument_keys(state: State, spec: JobSpec, job_ids: Iterable[int]) -> None:
    """Give new jobs the declared keys that they lack."""
    declared = readable_keys(state, spec)
    for job_id in job_ids if declared else ():
        change_keys(state.tables.job_keys, job_id, _read_changes(state, declared, job_id, None))


def keys_for_payload(state: State, spec: JobSpec, job_id: int, payload: bytes) -> KeyChanges:
    """Return how a waiting job's keys change if the job gets this payload."""
    declared = readable_keys(state, spec)
    return _read_changes(state, declared, job_id, payload) if declared else ()


def _read_changes(
    state: State, declared: list[ArgumentKey], job_id: int, new_payload: bytes | None
) -> KeyChanges:
    if (job := state.tables.jobs.get(job_id)) is None:
        return ()
    stored = bytes(job.payload)
    payload = stored if new_payload is None else new_payload
    if state.tables.payload_keys and ENVELOPE_MARK in payload:
        return ()
    if is_too_deep(payload) or is_too_deep(stored):
        return ()  # Whether the decoder overflows its stack could differ between nodes.
    return key_changes(declared, state.tables.job_keys.of(job_id), stored, payload)


class _Options(Struct):
    key_paths: dict[str, list[list[str]]] | None = None
    costs: dict[str, int] | None = None


class _Variant(Struct):
    """The fields of the API's `DeclaredVariant` that the keys depend on."""

    queues: frozenset[str]
    options: _Options
    application: str = ""
    in_private_queues: bool = False


_decode_variants = json.Decoder(tuple[_Variant, ...]).decode


@lru_cache(maxsize=2_048)
def _variants(definition: bytes) -> tuple[_Variant, ...]:
    try:
        return _decode_variants(definition)
    except DecodeError, UnicodeError:
        return ()  # It is encrypted.


def readable_keys(state: State, spec: JobSpec) -> list[ArgumentKey]:
    """Return the task's keys from arguments, unless its declaration is encrypted."""
    if state.level < LEVEL_15 or not declarations(state).by_name:
        return []
    owner = prefix_owner(spec.queue)
    tenant = owner if owner and owner in state.tenant_names() else ""
    queue = spec.queue.removeprefix(f"{tenant}.") if tenant else spec.queue
    for declarer, served in (tenant, queue), (tenant, ANY_QUEUE), ("", ANY_QUEUE):
        row = declarations(state).find(row_name(declarer, spec.name))
        for variant in () if row is None else _variants(row.definition):
            if _applies_in(state, variant, served):
                return argument_keys(
                    tenant, variant.options.key_paths, variant.options.costs, state.level
                )
    return []


def _applies_in(state: State, variant: _Variant, queue: str) -> bool:
    if queue in variant.queues:
        return True
    application = state.tables.applications.find(variant.application)
    return variant.in_private_queues and application is not None and queue in application.private
