"""Collects a run's arguments from the payloads of its steps, because no other copy is stored.

A first step has them as its payload. A later step has those that it takes as named arguments,
beside its references to results: see `quorate/application/arguments/step_notes.py`.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec import DecodeError, Raw, Struct, json

from cluster.actors.applications.step_payloads import input_fields, named_arguments, written_payload
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import DataKeyMissing
from cluster.machine.reducers.workflows import views
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.decryption import decrypt_payload
from cluster.services.access.principals import PRINCIPAL
from quorate.wire import decoders
from quorate.wire.contracts import Contract
from quorate.wire.parsing.encoded_attributes import NAMED_ARGUMENTS, split_traceparent
from quorate.wire.workflow_graphs import INPUT_NOTE, NOTE_PREFIX, NOTES

LISTED_BYTES_MAX = 64 << 10  # A list neither shows nor searches larger arguments.
SCANNED_BYTES_MAX = 256 << 10  # of the payloads of one run's later steps


class RunArguments(NamedTuple):
    """`contract` names the arguments if `payload` does not."""

    payload: bytes = b""
    contract: str = ""


class _NotedFields(Struct):
    """The arguments that an `InputNote` holds."""

    if_null: dict[str, Raw] = {}
    instead: dict[str, Raw] = {}


def run_arguments(node: NodeParts, workflow_id: int) -> RunArguments:
    """Returns the decrypted arguments, or none if a list cannot show them. A key that may not see
    payloads gets none, so that it cannot learn them by searching."""
    if not PRINCIPAL.get().sees_payloads:
        return RunArguments()
    try:
        return _collect(node, workflow_id)
    except DataKeyMissing:
        return RunArguments()  # One tenant's missing key must not hide the workflows of all others.


def _collect(node: NodeParts, workflow_id: int) -> RunArguments:
    later: dict[str, Raw] = {}
    for plan in _later_steps(node, workflow_id):
        later |= _fields_of(node, plan)
    first = RunArguments()
    fields: dict[str, Raw] = {}
    if (start := views.start_step(node.raft.state, workflow_id)) is not None:
        if len(start.texts[0]) > LISTED_BYTES_MAX:
            return first
        payload = split_traceparent(decrypt_payload(node, start.texts[0]))[0]
        if not payload.startswith(NAMED_ARGUMENTS + NOTE_PREFIX):
            first = RunArguments(payload, start.spec.contract)
            fields = _by_name(first, start.id) if later else {}
    if later.keys() <= fields.keys():
        return first
    merged = json.encode(fields | {name: later[name] for name in later if name not in fields})
    return first if len(merged) > LISTED_BYTES_MAX else RunArguments(merged)


def _later_steps(node: NodeParts, workflow_id: int) -> Iterator[StepPlan]:
    room = SCANNED_BYTES_MAX
    for plan in views.job_steps(node.raft.state, workflow_id):
        size = sum(map(len, plan.texts))
        if (plan.after or plan.is_group) and size <= min(room, LISTED_BYTES_MAX):
            room -= size
            yield plan


def _fields_of(node: NodeParts, plan: StepPlan) -> dict[str, Raw]:
    """Returns the arguments of a later step that are neither results nor its item."""
    decrypt = partial(decrypt_payload, node)
    if not written_payload(plan, decrypt).startswith(NAMED_ARGUMENTS):
        return {}
    arguments = named_arguments(plan, decrypt) or {}
    fields = input_fields(arguments, arguments.keys() - {*NOTES})
    if (text := fields.pop(INPUT_NOTE, None)) is not None:
        with suppress(DecodeError):  # An HTTP caller may write anything under this name.
            note = decoders.decode(text, type=_NotedFields)
            fields |= note.if_null | note.instead
    return fields


def _by_name(first: RunArguments, step_id: str) -> dict[str, Raw]:
    """Names the arguments of the first step. A value without a name gets that of the step."""
    names = Contract.parse(first.contract).names
    if len(names) == 1:
        return {names[0]: Raw(first.payload)}
    with suppress(DecodeError, RecursionError):  # The payload is neither an object nor a list.
        parts = json.decode(first.payload, type=dict[str, Raw] | list[Raw])
        if isinstance(parts, dict):
            return parts
        if len(parts) <= len(names):
            return dict(zip(names, parts, strict=False))
    return {step_id: Raw(first.payload)}
