"""Template parameters, and the substitution of their values.

A placeholder such as `{"$param": "day"}` is always a whole JSON value, never part of a string,
which rules out injection. `{"$value": X}` stands for the literal X.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple

from msgspec import UNSET, Meta, UnsetType

from .base import JsonValue, Request
from .cross_field_rules import RuleViolation

PARAM, VALUE = "$param", "$value"
_IN_TEXT = re.compile(r"""\{\s*["']?\$param["']?\s*:""")
NO_CHOICE = "this must be one of"
PARAMETERS_MAX = 100
CHOICES_MAX = 1_000
TEMPLATE_NESTED_MAX = 300  # The functions that walk a template are recursive.
CONTENT_BYTES_MAX = 256 << 10

ParameterName = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z_][A-Za-z0-9_-]{0,63}$(?!\n)",
        description=(
            "A name has up to 64 letters (a to z), digits, _ and -, and starts with a letter or _."
        ),
    ),
]
ParameterKind = Literal[
    "string", "integer", "number", "boolean", "date", "time", "list", "object", "any"
]
Length = Annotated[int, Meta(ge=0, le=1_000_000)]
_TYPES: dict[str, tuple[type, ...]] = {
    "string": (str,),
    "date": (str,),
    "time": (str,),
    "integer": (int,),
    "number": (int, float),
    "boolean": (bool,),
    "list": (list,),
    "object": (dict,),
    "any": (object,),
}
_EXAMPLES: dict[str, Any] = {
    "string": "x",
    "date": "2030-01-01",
    "time": "2030-01-01T00:00:00Z",
    "integer": 1,
    "number": 1,
    "boolean": True,
    "list": [],
    "object": {},
    "any": "x",
}


class Unfit(Exception):
    """A value is invalid for the parameter `name`."""

    def __init__(self, name: str, message: str) -> None:
        super().__init__(message)
        self.name = name


class Parameter(Request):
    """The type and constraints of a template parameter, which is required unless it has a
    `default`. `minimum` and `maximum` apply to numbers, `min_length` and `max_length` to strings
    and lists."""

    type: ParameterKind = "string"
    description: Annotated[str, Meta(max_length=500)] | None = None
    default: JsonValue | UnsetType = UNSET
    example: Annotated[
        JsonValue | UnsetType,
        Meta(description="A sample value that validates the template and prefills the form."),
    ] = UNSET
    choices: Annotated[list[JsonValue], Meta(min_length=1, max_length=CHOICES_MAX)] | None = None
    minimum: float | None = None
    maximum: float | None = None
    min_length: Length | None = None
    max_length: Length | None = None

    def broken(self) -> RuleViolation | None:
        """Returns an error if the default or the example violates the parameter's constraints."""
        for name in ("default", "example"):
            value = getattr(self, name)
            if value is not UNSET and value is not None and (reason := self.refusal(value)):
                return f"/{name}", reason
        return None

    def refusal(self, value: Any) -> str:
        """Returns why `value` is invalid, or an empty string if it is valid."""
        if not isinstance(value, _TYPES[self.type]) or (
            isinstance(value, bool) and self.type in ("integer", "number")
        ):
            return f"this must be {_describe_type(self.type)}"
        if self.type in ("date", "time") and not _is_date_or_time(str(value), self.type):
            return f"this must be {_describe_type(self.type)}"
        if self.choices is not None and value not in self.choices:
            return f"{NO_CHOICE} {', '.join(map(_truncated, self.choices[:20]))}"
        if isinstance(value, int | float) and not isinstance(value, bool):
            return _bounds_error(value, self.minimum, self.maximum, "this must be {}")
        if isinstance(value, str | list):
            unit = "characters" if isinstance(value, str) else "items"
            message_format = f"this must have {{}} {unit}"
            return _bounds_error(len(value), self.min_length, self.max_length, message_format)
        return ""

    def sample(self) -> Any:
        """Returns a plausible value, for validating the template."""
        for given in (self.example, self.default):
            if given is not UNSET:
                return given
        if self.choices:
            return self.choices[0]
        value = _EXAMPLES[self.type]
        if self.type in ("integer", "number"):
            lowest = self.minimum if self.minimum is not None else value
            return int(lowest) if self.type == "integer" else lowest
        return value * max(self.min_length or 1, 1) if self.type == "string" else value


def _describe_type(kind: str) -> str:
    descriptions = {"date": "a date like 2030-01-31", "time": "a time like 2030-01-31T10:00:00Z"}
    return descriptions.get(kind) or f"{'an' if kind[0] in 'aio' else 'a'} {kind}"


def _is_date_or_time(text: str, kind: str) -> bool:
    try:
        if kind == "date":
            return date.fromisoformat(text).isoformat() == text
        return datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False


def number_text(number: float) -> str:
    """Writes a number with all its digits, and without an exponent."""
    return f"{Decimal(str(number)).normalize():f}"


def _bounds_error(
    value: float, minimum: float | None, maximum: float | None, message_format: str
) -> str:
    if minimum is not None and value < minimum:
        return message_format.format(f"at least {number_text(minimum)}")
    if maximum is not None and value > maximum:
        return message_format.format(f"at most {number_text(maximum)}")
    return ""


def _truncated(value: Any) -> str:
    text = str(value)
    return text if len(text) <= 50 else f"{text[:50]}..."


# -- values --------------------------------------------------------------------------------------


def resolve_parameters(
    parameters: Mapping[str, Parameter], given: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns each parameter's validated value, given or default. Raises Unfit."""
    for name in given:
        if name not in parameters:
            known = ", ".join(parameters) or "none"
            raise Unfit(
                name,
                f"there is no parameter {_truncated(name)}; the template's parameters are: {known}",
            )
    values = {}
    for name, parameter in parameters.items():
        value = given.get(name, parameter.default)
        if value is UNSET:
            raise Unfit(name, f"this parameter is required: give {_describe_type(parameter.type)}")
        is_left_out = value is None and parameter.default is None
        if not is_left_out and (reason := parameter.refusal(value)):
            raise Unfit(name, reason)
        values[name] = value
    return values


class Place(NamedTuple):
    """A placeholder's parameter name and its path in the definition."""

    name: Any
    path: tuple[str | int, ...]


def find_placeholders(tree: Any) -> list[Place]:
    """Returns all placeholders in a tree."""
    found: list[Place] = []
    _collect(tree, [], found)
    return found


def _collect(tree: Any, path: list[str | int], found: list[Place]) -> None:
    if isinstance(tree, dict) and len(tree) == 1 and PARAM in tree:
        found.append(Place(tree[PARAM], tuple(path)))
        return
    for step, inner in _children(tree):
        if isinstance(inner, dict | list):
            path.append(step)
            _collect(inner, path, found)
            path.pop()


def _children(tree: Any) -> Iterable[tuple[str | int, Any]]:
    """Returns the (index or key, value) pairs of a JSON list or object. Scalars and `{"$value": X}`
    literals have none."""
    if isinstance(tree, list):
        return enumerate(tree)
    if isinstance(tree, dict) and not (len(tree) == 1 and VALUE in tree):
        return tree.items()
    return ()


def placeholder_in_string(tree: Any) -> tuple[str | int, ...] | None:
    """Returns the path of the first placeholder that was mistakenly written inside a string."""
    if isinstance(tree, str):
        return () if _IN_TEXT.search(tree) else None
    for step, inner in _children(tree):
        if (subpath := placeholder_in_string(inner)) is not None:
            return (step, *subpath)
    return None


def is_nested_deeper(tree: Any, most: int) -> bool:
    """Returns whether lists and objects are nested more than `most` levels deep. It does not
    recurse."""
    level = [tree]
    for _ in range(most):
        level = [
            inner
            for each in level
            if isinstance(each, dict | list)
            for inner in (each.values() if isinstance(each, dict) else each)
        ]
        if not level:
            return False
    return any(isinstance(each, dict | list) for each in level)


def fill_parameters(tree: Any, values: Mapping[str, Any]) -> Any:
    """Returns the tree with values in place of the placeholders."""
    if isinstance(tree, list):
        return [fill_parameters(inner, values) for inner in tree]
    if isinstance(tree, dict):
        if len(tree) == 1:
            if PARAM in tree:
                return values[tree[PARAM]]
            if VALUE in tree:
                return tree[VALUE]
        return {name: fill_parameters(inner, values) for name, inner in tree.items()}
    return tree


def extract_parameters(placed: Iterable[Place], made: Any) -> dict[str, Any]:
    """Recovers the parameter values from `made`, a filled-in template, by reading it at the paths
    of the placeholders. This is the inverse of `fill_parameters`."""
    values = {}
    for name, path in placed:
        value = made
        for step in path:
            exists = (
                step in value
                if isinstance(value, dict)
                else isinstance(value, list) and isinstance(step, int) and step < len(value)
            )
            if not exists:
                break
            value = value[step]
        else:
            values[name] = value
    return values
