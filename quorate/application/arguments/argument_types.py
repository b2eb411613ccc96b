"""Describes and restores the types that are stored beside a job's payload.

Arguments by name are described by name, so their types outlast a change of the parameters.
"""

from typing import Any

import msgspec

from ...clients.values.value_types import describe, parse_types, restored
from ...errors import PayloadInvalid
from ...wire.parsing.value_types import PAYLOAD_TYPES_MAX, problem_with_types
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


def restore_arguments(signature: Signature, arguments: dict[str, Any], types: str) -> None:
    """Applies the types to the arguments that `signature` has bound. Raises PayloadInvalid."""
    match parse_types(types.encode()):
        case ["dict", dict() as parts]:
            pass
        case description:
            parts = dict.fromkeys(signature.names[:1], description)
    for name in parts.keys() & arguments.keys():
        codec = signature.arguments
        kind = codec.kind_of(name) if signature.is_named else codec.kind
        try:
            arguments[name] = restored(parts[name], arguments[name], kind)
        except PayloadInvalid as error:
            raise PayloadInvalid(f"the argument `{name}` cannot be read: {error}") from error
