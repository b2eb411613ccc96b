"""Conditions on a step's output, which compare one value in the output with a constant."""

import operator
import re
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec import Struct

from quorate.wire.workflows import Comparison

Plain = str | int | float | bool | None

_ORDER: dict[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
json = msgspec.json.Encoder().encode
_ARRAY_INDEX = re.compile("[0-9]{1,9}")
STORED_KEY = "$stored"  # the key of a reference to a large output in external storage
UNEVALUABLE_PREFIX = "unseen: "  # before a condition on something inside of one


class Condition(Struct, array_like=True, frozen=True, gc=False):
    """Compares the value at a JSON Pointer (RFC 6901) with a constant. A missing value counts as
    null. An ordering comparison holds only between two numbers or two strings."""

    pointer: str
    comparison: Comparison
    value: Plain = None

    def __str__(self) -> str:
        return f"{self.pointer} {self.comparison} {json(self.value).decode()}".lstrip()


def unmet_conditions(conditions: list[Condition], output: bytes) -> list[str]:
    """Return the distinct conditions that this output does not meet.

    They are returned as strings, because as values 1 and true would be equal. An output that cannot
    be decoded meets no condition. A condition on an externally stored output cannot be evaluated,
    and gets the prefix UNEVALUABLE_PREFIX.
    """
    by_text = {str(condition): condition for condition in conditions}
    try:
        decoded = msgspec.json.decode(output) if by_text else None
    except msgspec.DecodeError, RecursionError:
        return list(by_text)
    failed = []
    for text, condition in by_text.items():
        value = value_at(decoded, condition.pointer)
        if _is_stored(value):
            failed.append(UNEVALUABLE_PREFIX + text)
        elif not _holds(condition, value):
            failed.append(text)
    return failed


def _is_stored(value: Any) -> bool:
    """Return whether the value is a reference to an externally stored output."""
    return isinstance(value, dict) and STORED_KEY in value


def _holds(condition: Condition, actual: Any) -> bool:
    kind, expected = _comparison_type(actual), condition.value
    is_same_type = kind == _comparison_type(expected)
    if condition.comparison in ("==", "!="):
        return (is_same_type and actual == expected) == (condition.comparison == "==")
    return is_same_type and kind in (str, float) and _ORDER[condition.comparison](actual, expected)


def value_at(value: Any, pointer: str) -> Any:
    """Resolve a JSON Pointer. If it leads into an externally stored output, return the
    reference."""
    for part in pointer.split("/")[1:]:
        if _is_stored(value):
            return value
        name = part.replace("~1", "/").replace("~0", "~")
        if isinstance(value, dict):
            value = value.get(name)
        elif isinstance(value, list) and _ARRAY_INDEX.fullmatch(name) and int(name) < len(value):
            value = value[int(name)]
        else:
            return None
    return value


def _comparison_type(value: Any) -> type:
    """Return the type for comparisons: int and float are one type, and bool is another."""
    return float if type(value) is int else type(value)
