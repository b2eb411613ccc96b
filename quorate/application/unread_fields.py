"""Finds a field of a job without a contract that this code ignores, and another release reads.

Senders such as webhooks often have more fields than any release wants. So only the fields that the
leader has found in another release's manifest count.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from msgspec import json

from ..wire.contracts import ANY_KEYS, READ_ELSEWHERE, Contract
from ..wire.parsing.encoded_attributes import NAMED_ARGUMENTS, SINGLE_ARGUMENT
from .dropped_fields import dropped_fields

if TYPE_CHECKING:
    from .function_signatures import Signature
    from .tasks import Task


def unread_field_problem(task: Task[Any], payload: bytes, fields: Collection[str]) -> str:
    """Says which of the named fields the task would drop, or returns ""."""
    if task.framework_call is not None:
        return ""
    signature = task.signature()
    try:
        arguments, sent = signature.bind(payload), json.decode(payload)
    except Exception:  # The attempt reports an invalid payload.
        return ""
    is_named = isinstance(sent, dict) and _has_names(signature, payload, {*sent}, {*arguments})
    for name, value in arguments.items():
        for path in dropped_fields(sent.get(name) if is_named else sent, value, Contract(), name):
            if any(_matches(path, field) for field in fields):
                return f"the code would drop the field `{path}`, {READ_ELSEWHERE}"
    return ""


def _matches(path: str, field: str) -> bool:
    keys = field.replace("[]", "").split(".")
    parts = (r"(\..*)?" if key == ANY_KEYS else re.escape(f".{key}") for key in keys)
    return re.fullmatch("".join(parts), "." + path.replace("[]", "")) is not None


def _has_names(signature: Signature, payload: bytes, keys: set[str], bound: set[str]) -> bool:
    """Returns whether the function has read an object as named arguments."""
    if payload.startswith((NAMED_ARGUMENTS, SINGLE_ARGUMENT)):
        return payload.startswith(NAMED_ARGUMENTS)
    if signature.is_named:
        return keys - {"job"} <= bound
    try:
        signature.check(payload)
    except Exception:  # A user's validator may raise anything.
        return True
    return False
