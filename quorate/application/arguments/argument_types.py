"""Describes and restores the types that are stored beside a job's payload.

Arguments by name are described by name, so their types outlast a change of the parameters.
"""

from typing import Any

import msgspec

from ...clients.values.value_types import describe, parse_types, restored
from ...errors import PayloadInvalid
from ...wire.parsing.value_types import PAYLOAD_TYPES_MAX, problem_with_types
from .input_types import types_by_argument
from .payload_binding import is_ended_job
lazy from ...clients.payloads import PayloadWithTypes
lazy from .function_signatures import Signature


def types_of_payload(signature: Signature, payload: Any) -> bytes | None:
    """Returns the payload's types, or None if a job cannot store them."""
    description = describe(payload)
    if signature.is_named:
        if not isinstance(payload, dict):
            return None
        parts = {name: describe(value) for name, value in payload.items()}
        description = ["dict", {name: part for name, part in parts.items() if part}]
    types = msgspec.json.encode(description)
    return None if len(types) > PAYLOAD_TYPES_MAX or problem_with_types(types.decode()) else types


def restore_arguments(
    signature: Signature, arguments: dict[str, Any], payload: PayloadWithTypes
) -> None:
    """Applies the types to the arguments that `signature` has bound. Raises PayloadInvalid."""
    match parse_types(payload.types):
        case ["inputs", results, own]:
            _apply(signature, arguments, types_by_argument(signature, arguments, payload, results))
        case ["event", sent]:
            _apply(signature, arguments, types_by_argument(signature, arguments, payload, sent))
            return
        case own:
            pass
    match own:
        case ["dict", dict() as parts]:
            _apply(signature, arguments, parts)
        case _:
            _apply(signature, arguments, dict.fromkeys(signature.names[:1], own))


def _apply(signature: Signature, arguments: dict[str, Any], parts: dict[str, Any]) -> None:
    codec = signature.arguments
    ended_jobs = {p.name: p.annotation for p in signature.parameters if is_ended_job(p.annotation)}
    for name in parts.keys() & arguments.keys():
        kind = codec.kind_of(name) if signature.is_named else codec.kind
        try:
            arguments[name] = restored(parts[name], arguments[name], ended_jobs.get(name, kind))
        except PayloadInvalid as error:
            raise PayloadInvalid(f"the argument `{name}` cannot be read: {error}") from error
