"""What several fields of a request say together, declared once beside them as `RULES`.

From a rule follow the check, with its words and its place in the body, and the JSON Schema that the
OpenAPI document shows. What depends on the clock, on what is stored or on who asks is no rule.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Mapping
from functools import cache
from operator import attrgetter
from typing import Any, NamedTuple, get_args

from msgspec import NODEFAULT, UNSET
from msgspec.structs import fields

Schema = dict[str, Any]
Broken = tuple[str, str]  # where, as a JSON pointer, and what is wrong

NULL: Schema = {"type": "null"}
GIVEN: Schema = {
    "type": ["array", "boolean", "number", "object", "string"],
    "additionalProperties": True,  # said, as types for TypeScript would take an object to be empty
}
ABSENT: Schema = {"not": {}}  # a payload that is null is one


class Rule(NamedTuple):
    """`broken` judges a request, and `schema` says the same for a type of requests. `about`: where
    this field is null, the rule is kept."""

    broken: Callable[[Any], Broken | None]
    schema: Callable[[type], Schema]
    about: str = ""


class Rules:
    """All rules of a type. A job has ten, and mostly none of the fields that they are about, which
    is told by one comparison."""

    __slots__ = ("_always", "_by_field", "_none", "_values", "all")

    def __init__(self, *rules: Rule) -> None:
        self.all = rules
        self._always = [rule.broken for rule in rules if not rule.about]
        by_field: dict[str, list[Callable[[Any], Broken | None]]] = {}
        for rule in rules:
            if rule.about:
                by_field.setdefault(rule.about, []).append(rule.broken)
        self._by_field = list(by_field.values())
        self._values, self._none = _values(*by_field), (None,) * len(by_field)

    def among(self, names: Container[str]) -> Rules:
        """Those that a request can break which says nothing but these fields."""
        return Rules(*(rule for rule in self.all if not rule.about or rule.about in names))

    def broken(self, request: Any) -> Broken | None:
        """The first one that the request does not keep."""
        for judge in self._always:
            if found := judge(request):
                return found
        if not self._by_field or (values := self._values(request)) == self._none:
            return None
        for value, judges in zip(values, self._by_field, strict=True):
            if value is not None:
                for judge in judges:
                    if found := judge(request):
                        return found
        return None

    def schemas(self, kind: type) -> list[Schema]:
        """What they add to the schema of a type."""
        return [found for rule in self.all if (found := rule.schema(kind))]


def _values(*names: str) -> Callable[[Any], tuple[Any, ...]]:
    if len(names) > 1:  # of one it would be no tuple
        return attrgetter(*names)
    return lambda request: tuple(getattr(request, name) for name in names)


def silent(kind: type) -> Schema:
    """Of a rule that the types say already, or another rule."""
    return {}


def is_given(value: Any) -> bool:
    """A switch is given when it is on; 0 and texts without characters are values."""
    return value is not None and value is not UNSET and value is not False


# -- rules ---------------------------------------------------------------------------------------


def exactly_one(*names: str, told: str = "", at: str | None = None) -> Rule:
    """`at`: where a refusal points to; left out, to the field that is missing or too many."""
    values = attrgetter(*names)
    text = told or f"give exactly one of {', '.join(names[:-1])} and {names[-1]}"

    def broken(request: Any) -> Broken | None:
        found = [
            name for name, value in zip(names, values(request), strict=True) if is_given(value)
        ]
        if len(found) == 1:
            return None
        return at if at is not None else f"/{found[1] if found else names[0]}", text

    def schema(kind: type) -> Schema:
        out = left_out(kind, *names)
        return {"anyOf": [with_fields({**out, **given(kind, name)}, name) for name in names]}

    return Rule(broken, schema)


def any_given(*names: str, told: str = "", at: str = "") -> Rule:
    values = attrgetter(*names)
    text = told or f"name at least one of {', '.join(names)}"

    def broken(request: Any) -> Broken | None:
        return None if any(map(is_given, values(request))) else (at, text)

    def schema(kind: type) -> Schema:
        return {"anyOf": [with_fields(given(kind, name), name) for name in names]}

    return Rule(broken, schema)


def not_both(one: str, other: str, told: str = "", at: str = "") -> Rule:
    """`at`: where a refusal points to; left out, to `one`, which is the rarer field."""
    values = attrgetter(one, other)
    refusal = at or f"/{one}", told or f"give {one} or {other}, not both"

    def broken(request: Any) -> Broken | None:
        first, second = values(request)
        return refusal if is_given(first) and is_given(second) else None

    def schema(kind: type) -> Schema:
        return {"anyOf": [unless(left_out(kind, name)) for name in (one, other)]}

    return Rule(broken, schema, one)


def needs(name: str, other: str, told: str = "") -> Rule:
    """`name` is given only beside `other`."""
    values = attrgetter(name, other)
    refusal = f"/{name}", told or f"this goes with `{other}`"

    def broken(request: Any) -> Broken | None:
        value, owner = values(request)
        return refusal if is_given(value) and not is_given(owner) else None

    def schema(kind: type) -> Schema:
        return {"anyOf": [unless(left_out(kind, name)), with_fields(given(kind, other), other)]}

    return Rule(broken, schema, name)


def alone(name: str, *beside: str, told: str, usual: Mapping[str, Any] | None = None) -> Rule:
    """If `name` is given, no other field is but those. A field that has its value in `usual` counts
    as left out."""

    def others(kind: type) -> dict[str, Any]:
        defaults = {**_defaults(kind), **(usual or {})}
        return {n: default for n, default in defaults.items() if n not in (name, *beside)}

    def broken(request: Any) -> Broken | None:
        if not is_given(getattr(request, name)):
            return None
        for other, default in others(type(request)).items():
            if getattr(request, other) not in (default, UNSET):
                return f"/{other}", told
        return None

    def schema(kind: type) -> Schema:
        silent_ones = {other: _silence(default) for other, default in others(kind).items()}
        only = {**given(kind, name), **silent_ones}
        return {"anyOf": [unless(left_out(kind, name)), with_fields(only, name)]}

    return Rule(broken, schema, name)


def fits(name: str, pattern: str, told: str) -> Rule:
    """What a type says with `pattern` is for fields that a body may hold thousands of times over,
    as the decoder would look at each. The type tells the pattern, and this judges by it."""
    matches = re.compile(pattern).match
    refusal = f"/{name}", f"this does not fit its rule: {told}"

    def broken(request: Any) -> Broken | None:
        text = getattr(request, name)
        return None if text is None or matches(text) else refusal

    return Rule(broken, silent, name)


def within(name: str) -> Rule:
    """What stands in this field, or each item of it, keeps its own rules."""
    place = f"/{name.rstrip('_')}"  # as `except_`, which is a word of Python

    def broken(request: Any) -> Broken | None:
        value = getattr(request, name)
        if value is None:
            return None
        if not isinstance(value, list):
            return _under(place, value.RULES.broken(value))
        found = (_under(f"{place}/{n}", each.RULES.broken(each)) for n, each in enumerate(value))
        return next(filter(None, found), None)

    return Rule(broken, silent, name)


def _under(place: str, found: Broken | None) -> Broken | None:
    return found and (place + found[0], found[1])


# -- schemas -------------------------------------------------------------------------------------


@cache
def _defaults(kind: type) -> Mapping[str, Any]:
    return {each.name: each.default for each in fields(kind) if each.default is not NODEFAULT}


def left_out(kind: type, *names: str) -> dict[str, Schema]:
    """These fields as they are when nothing is said."""
    return {name: _silence(_defaults(kind)[name]) for name in names}


def _silence(default: Any) -> Schema:
    if default is None:
        return NULL
    return ABSENT if default is UNSET else {"const": default}


def given(kind: type, name: str) -> dict[str, Schema]:
    """This field with any value that is one."""
    field = next(each for each in fields(kind) if each.name == name)
    if field.default is UNSET:
        return {name: {}}
    return {name: {"const": True} if _is_switch(field.type) else GIVEN}


def _is_switch(annotation: Any) -> bool:
    return annotation is bool or any(map(_is_switch, get_args(annotation)))


def with_fields(properties: dict[str, Schema], *required: str) -> Schema:
    """These fields fit, and some of them are there."""
    return {"required": list(required), "properties": properties}


def unless(properties: dict[str, Schema]) -> Schema:
    """These fields fit if they are there."""
    return {"properties": properties}
