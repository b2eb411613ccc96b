"""Tells the fields of a run's input from the references in a step's payload.

The graph of a version has no input, so its steps lack these fields.
"""

from collections.abc import Callable, Container
from contextlib import suppress

from msgspec import DecodeError, Raw, json

from cluster.machine.stored.workflows.rows import StepPlan
from quorate.wire.workflow_graphs import INPUT_NOTE, SOURCE_NOTE

_REFERENCE = b'{"$output":0}'  # No stored payload has this text.

_split = json.Decoder(dict[str, Raw]).decode


def written_payload(plan: StepPlan, decrypt: Callable[[bytes], bytes]) -> bytes:
    """Return the step's payload, with a placeholder for each reference."""
    return decrypt(_REFERENCE.join(plan.texts))


def named_arguments(plan: StepPlan, decrypt: Callable[[bytes], bytes]) -> dict[str, Raw] | None:
    """Return the fields of the step's payload, or None unless the step has written an object."""
    text = written_payload(plan, decrypt)
    with suppress(DecodeError, RecursionError):
        return None if text.startswith(_REFERENCE) else _split(text)
    return None


def input_fields(arguments: dict[str, Raw], parameters: Container[str]) -> dict[str, Raw]:
    """Return the arguments that come from the run's input, with their note."""
    return {
        name: text
        for name, text in arguments.items()
        if name == INPUT_NOTE or (name in parameters and _REFERENCE not in bytes(text))
    }


def declared_forms(
    plan: StepPlan, decrypt: Callable[[bytes], bytes], parameters: Container[str]
) -> list[bytes]:
    """Return the payloads that code may declare for a step that has taken fields of the input. The
    references are null."""
    arguments = named_arguments(plan, decrypt) or {}
    given = input_fields(arguments, parameters)
    if not given or not (plan.items or SOURCE_NOTE in arguments):
        return []
    rest = {name: text for name, text in arguments.items() if name not in given}
    named = json.encode(rest).replace(_REFERENCE, b"null")
    return [named, b"null"] if len(rest) == 1 else [named]
