"""Applies `Signed` commands, and writes audit entries with the state before and after."""

import zlib
from collections.abc import Generator
from functools import partial
from typing import Any

import msgspec

from cluster.machine import commands as c
from cluster.machine.base.command_results import DONE, PerJobCodes, Rejected, Result, ScheduleSaved
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_9, is_allowed_at_level
from cluster.machine.reducers.jobs.resource_type import jobs_audit_target
from cluster.machine.reducers.registry import AUDIT_VIEWS, REDUCERS, AuditView, reduces
from cluster.machine.resource_types import RESOURCE_TYPES
from cluster.machine.state import State
from cluster.machine.stored.audit.commands import NoteAct, Signed
from cluster.machine.stored.audit.rows import JSON_NULL, Definition
from cluster.machine.stored.audit.tables import AuditDefinitions, AuditShares

SHOWN_BYTES_MAX = 4_096

_encode = msgspec.json.Encoder(order="deterministic").encode


def _describe_target(resource_type: ResourceType, state: State, command: Any) -> tuple[str, Any]:
    if resource_type.name in AUDIT_VIEWS:
        return AUDIT_VIEWS[resource_type.name](state, command)
    table: Any = state.tables[resource_type.tables[0]]
    row = table.find(command.name)
    return f"{resource_type.name} {command.name}", None if row is None else resource_type.shown(row)


# For each audited command type: the name of its action, and the function that describes its target.
AUDITED: dict[type, tuple[str, AuditView]] = {
    each: (does, partial(_describe_target, resource_type))
    for resource_type in RESOURCE_TYPES
    for each, does in resource_type.audited.items()
}


@reduces(Signed)
def apply_signed(state: State, command: Signed, effects: Effects) -> Result:
    inner: Any = c.decode_command(msgspec.Raw(command.command))
    if type(inner) not in AUDITED or not is_allowed_at_level(type(inner), state.level):
        return Rejected.UNDECODABLE
    action, describe = AUDITED[type(inner)]
    after: Any
    target, before = describe(state, inner)
    before_json = _bounded_json(before)
    outcome = REDUCERS[type(inner)](state, inner, effects)
    result: Result = run_to_end(outcome) if isinstance(outcome, Generator) else outcome
    if isinstance(result, Rejected):
        return result
    if isinstance(result, PerJobCodes):
        changed = [i for i, code in zip(inner.job_ids, result.codes, strict=True) if not code]
        if not changed:
            return result
        target, after = jobs_audit_target(changed), {"jobs": len(changed)}
        if command.jobs:
            after["asked"] = command.jobs
    elif isinstance(result, ScheduleSaved) and not inner.schedule_id:
        with_schedule_id = msgspec.structs.replace(inner, schedule_id=result.schedule_id)
        target, after = describe(state, with_schedule_id)
    else:
        after = describe(state, inner)[1]
    number = write_entry(state, command.by, action, target, before_json, _bounded_json(after))
    if command.definition:
        state.tables[AuditDefinitions].keep(Definition(number, command.definition))
    return result


@reduces(NoteAct)
def note_act(state: State, command: NoteAct, effects: Effects) -> Result:
    write_entry(state, command.by, command.action, command.target, JSON_NULL, JSON_NULL)
    return DONE


def write_entry(
    state: State, by: str, action: str, target: str, before: bytes, after: bytes
) -> int:
    """Append an audit entry and return its number."""
    evicted = state.tables.audit.add(state.now_ms, by, action, target, before, after)
    if evicted is not None and state.level >= LEVEL_9:
        state.tables[AuditShares].keep(evicted)
    return state.tables.audit.last_number


def _bounded_json(value: Any) -> bytes:
    """Encode a value as JSON. A large value is replaced by its size and checksum."""
    text = _encode(value)
    if len(text) <= SHOWN_BYTES_MAX:
        return text
    return _encode({"bytes": len(text), "crc32": zlib.crc32(text)})
