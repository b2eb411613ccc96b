"""Decides whether one JSON Schema takes every value of another, without dropping a field.

The comparison knows the keywords that msgspec and pydantic generate. In doubt, the answer is no:
for an unknown keyword that has changed, a malformed schema, or a comparison that takes too long.
An object with `properties` is a model, which neither writes nor keeps other fields unless
`additionalProperties` says so.

A stored schema has what its libraries and its Python printed at the time. Where an earlier version
of those said less or spelled it differently, that is no change of the code.
"""

import math
import operator
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any

import msgspec

from quorate.wire.contracts import (
    ALIASES_KEYWORD,
    CLASS_KEYWORD,
    DIGITS_KEYWORD,
    ORDER_KEYWORD,
    PLACES_KEYWORD,
)

Schema = dict[str, Any]

STEPS_MAX = 10_000
ENCODING = "contentEncoding"  # `bytes` travel as Base64 text.
UNIONS = ("anyOf", "oneOf")
COMMENTS = frozenset(
    {"$defs", "title", "description", "default", "examples", "deprecated", "discriminator"}
)
STRUCTURE = frozenset(
    {
        "type",
        "properties",
        "required",
        "additionalProperties",
        "propertyNames",
        "items",
        "prefixItems",
        CLASS_KEYWORD,
        ALIASES_KEYWORD,
    }
)
# How a new bound must compare with the old one.
BOUNDS = {
    **dict.fromkeys(("minLength", "minItems", "minProperties"), operator.le),
    **dict.fromkeys((DIGITS_KEYWORD, PLACES_KEYWORD), operator.ge),
    **dict.fromkeys(("maxLength", "maxItems", "maxProperties"), operator.ge),
}
# The bounds of numbers: the sign that makes each a lower bound, and whether it is exclusive.
RANGE = {
    "minimum": (1, False),
    "exclusiveMinimum": (1, True),
    "maximum": (-1, False),
    "exclusiveMaximum": (-1, True),
}
TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", type(None): "null"}


class _TooLarge(Exception):
    """The comparison has used up its steps."""


class SchemaComparer:
    """Compares pairs of schemas. All of its comparisons together take at most STEPS_MAX steps."""

    def __init__(self) -> None:
        self.reads_bytes_as_text = False  # in any of the comparisons so far
        self._steps = 0
        self._new_root: Schema = {}
        self._old_root: Schema = {}
        self._open: set[tuple[int, int]] = set()  # the pairs that are being compared

    def is_as_wide(self, new: bytes, old: bytes) -> bool:
        if new == old:
            return True
        try:
            self._new_root, self._old_root = map(msgspec.json.decode, (new, old))
            self._open = set()
            orders = (root.pop(ORDER_KEYWORD, []) for root in (self._new_root, self._old_root))
            return self._keeps_order(*orders) and self._covers(self._new_root, self._old_root)
        except msgspec.MsgspecError, LookupError, TypeError, AttributeError:  # It is malformed.
            return False
        except _TooLarge, RecursionError:
            return False

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > STEPS_MAX:
            raise _TooLarge

    def _keeps_order(self, new: list[Any], old: list[Any]) -> bool:
        """Return whether no member of a changed class has moved to another number."""
        self._spend(len(new) * len(old) + sum(map(len, new + old)))
        numbers = [_numbers(each) for each in new if each not in old]
        changed = (each for each in old if each not in new)
        return all(
            ours.get(name, at) == at
            for theirs in changed
            for name, at in _numbers(theirs).items()
            for ours in numbers
        )

    def _covers(self, new: Schema | bool, old: Schema | bool) -> bool:
        if (pair := (id(new), id(old))) in self._open:  # The models are recursive.
            return True
        self._open.add(pair)
        members = [*self._members(new, self._new_root)]
        is_covered = all(
            any(self._covers_member(member, each) for member in members)
            for each in self._members(old, self._old_root)
        )
        self._open.remove(pair)
        return is_covered

    def _members(self, schema: Schema | bool, root: Schema) -> Iterator[Schema]:
        """Yield the alternatives of a schema. Each has at most one type, and no reference."""
        self._spend(1)
        if isinstance(schema, bool):
            yield from [{}] * schema
            return
        self._spend(len(schema))
        rest = {key: value for key, value in schema.items() if key not in COMMENTS}
        if "$ref" in rest:
            parts = [root["$defs"][rest.pop("$ref").removeprefix("#/$defs/")]]
        elif union := next((key for key in UNIONS if key in rest), None):
            parts = rest.pop(union)
        elif isinstance(rest.get("type"), list):
            parts = [{"type": each} for each in rest.pop("type")]
        elif "const" in rest:
            parts = [{"enum": [rest.pop("const")]}]
        elif "enum" in rest and "type" not in rest:
            self._spend(len(rest["enum"]))
            parts = _values_by_type(rest.pop("enum"))
        else:
            yield rest
            return
        for part in parts:
            yield from self._members({**part, **rest}, root)

    def _covers_member(self, new: Schema, old: Schema) -> bool:
        self._spend(1 + len(new))
        if "enum" in new and old.keys() == {"format"}:
            return True  # msgspec 0.22 took an enum with a metaclass, as in Django, for any class.
        kind = old.get("type")
        if new.get("type", kind) != kind and (new["type"], kind) != ("number", "integer"):
            return False
        if new.get("type") == "string" and ENCODING in old and ENCODING not in new:
            self.reads_bytes_as_text = True
            return False
        if not all(_is_implied(key, new[key], old) for key in new.keys() - STRUCTURE):
            return False
        if kind == "object":
            return self._covers_object(new, old)
        if kind == "array":
            return self._covers_array(new, old)
        return kind is not None or STRUCTURE.isdisjoint(new)

    def _covers_object(self, new: Schema, old: Schema) -> bool:
        if "properties" in new and _class_name(old) not in ("", _class_name(new)):
            return False
        if not {*new.get("required", ())} <= {*old.get("required", ())}:
            return False
        aliases = new.get(ALIASES_KEYWORD, {}).items()
        if "properties" in new and not old.get(ALIASES_KEYWORD, {}).items() <= aliases:
            return False
        new_fields, old_fields = new.get("properties", {}), old.get("properties", {})
        new_rest = new.get("additionalProperties", "properties" not in new)
        old_rest = old.get("additionalProperties", "properties" not in old)
        return (
            self._covers(new_rest, old_rest)
            and self._covers_keys(new, old)
            and all(
                self._covers(new_fields.get(name, new_rest), old_fields.get(name, old_rest))
                for name in {**new_fields, **old_fields}
            )
        )

    def _covers_keys(self, new: Schema, old: Schema) -> bool:
        keys = new.get("propertyNames", True)
        members = self._members(keys, self._new_root)
        if "propertyNames" not in old and all("enum" in each for each in members):
            return True  # msgspec 0.22 did not describe keys that are enums or literals.
        return self._covers(keys, old.get("propertyNames", True))

    def _covers_array(self, new: Schema, old: Schema) -> bool:
        new_rest, old_rest = _further_items(new), _further_items(old)
        pairs = zip_longest(new.get("prefixItems", ()), old.get("prefixItems", ()))
        return self._covers(new_rest, old_rest) and all(
            self._covers(new_rest if ours is None else ours, old_rest if theirs is None else theirs)
            for ours, theirs in pairs
        )


def _class_name(schema: Schema) -> str:
    """Return the name that a marker has. Type arguments are spelled differently by each Python."""
    return str(schema.get(CLASS_KEYWORD, "")).partition("[")[0]


def _numbers(members: list[str] | dict[str, int]) -> dict[str, int]:
    if isinstance(members, dict):
        return members
    return {name: at for at, name in enumerate(members)}


def _further_items(array: Schema) -> Any:
    is_tuple = array.get("maxItems") == len(array.get("prefixItems", ()))
    return array.get("items", not is_tuple)


def _values_by_type(values: list[Any]) -> list[Schema]:
    by_type: dict[str, list[Any]] = {}
    for value in values:
        by_type.setdefault(TYPES[type(value)], []).append(value)
    return [{"type": kind, "enum": each} for kind, each in by_type.items()]


def _is_implied(keyword: str, value: Any, old: Schema) -> bool:
    """Return whether every value of the old schema meets one constraint of the new schema."""
    if keyword in RANGE:
        same_side = (each for each in RANGE if each in old and RANGE[each][0] == RANGE[keyword][0])
        needed = _strictness(keyword, value, old)
        return any(_strictness(each, old[each], old) >= needed for each in same_side)
    if keyword not in old:
        return False
    if keyword == "enum":
        return {*value} >= {*old[keyword]}
    return bool(BOUNDS.get(keyword, operator.eq)(value, old[keyword]))


def _strictness(keyword: str, value: float, schema: Schema) -> tuple[float, bool]:
    """Return a key that is greater for a bound that allows fewer values of the schema's type."""
    sign, is_exclusive = RANGE[keyword]
    bound = value if sign > 0 else -value
    if schema.get("type") != "integer":
        return bound, is_exclusive
    least = math.floor(bound) + 1 if is_exclusive else math.ceil(bound)
    return least, False
