"""Records where a step's payload has its inputs, so that their types can follow them.

The state machine cannot do that itself, because the payload may be encrypted.
"""

from collections.abc import Sequence
from secrets import token_hex
from typing import Any

from msgspec import DecodeError, json
from msgspec.structs import replace

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.workflows.rows import StepPlan

_GAP = ["input"]


def with_type_texts(plans: Sequence[StepPlan]) -> Yielding[tuple[StepPlan, ...]]:
    typed = []
    for plan in plans:
        typed.append(replace(plan, type_texts=_type_texts(plan.texts)) if plan.inputs else plan)
        yield
    return tuple(typed)


def _type_texts(texts: Sequence[bytes]) -> tuple[str, ...]:
    """Returns `StepPlan.type_texts` for a payload that has an input between each two texts."""
    placeholder = token_hex()  # No payload has this text.
    try:
        payload = json.decode(json.encode(placeholder).join(texts))
        description = json.encode(_described(payload, placeholder))
    except DecodeError, RecursionError:  # The step's sources must then return plain JSON.
        return ()
    parts = description.decode().split(json.encode(_GAP).decode())
    return tuple(parts) if len(parts) == len(texts) else ()  # A repeated key hides an input.


def _described(value: Any, placeholder: str) -> list[Any] | None:
    if isinstance(value, list):
        items = [_described(each, placeholder) for each in value]
        return ["list", items] if any(items) else None
    if isinstance(value, dict):
        parts = {key: _described(each, placeholder) for key, each in value.items()}
        fields = {key: part for key, part in parts.items() if part}
        return ["dict", fields] if fields else None
    return _GAP if value == placeholder else None
