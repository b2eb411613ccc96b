"""Validates a person's answer to a question against the question's JSON Schema.

Only the keywords that Python types generate are supported, because a node must not load remote
schemas or run untrusted patterns. A schema with other keywords is rejected when the question is
asked.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from operator import ge, gt, le, lt
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

Schema = Mapping[str, Any]

STEPS_MAX = 10_000  # The limit on checks of one value against one subschema.
# Other work is counted in list items, object fields and chunks of text.
WORK_MAX = 200_000
CHARACTERS_PER_ITEM = 128
DEPTH_MAX = 60
SHOWN_CHARACTERS = 60
CHOICES_SHOWN = 12
TAKES = "expected "

# JSON Schema type -> the accepted Python types, and its name in messages.
TYPES: dict[str, tuple[tuple[type, ...], str]] = {
    "boolean": ((bool,), "true or false"),
    "integer": ((int,), "a whole number"),
    "number": ((int, float), "a number"),
    "string": ((str,), "a text"),
    "array": ((list,), "a list"),
    "object": ((dict,), "an object"),
    "null": ((type(None),), "null"),
}
FORMATS: dict[str, tuple[Any, str]] = {
    "date-time": (datetime, "a time like 2030-01-31T12:00:00Z"),
    "date": (date, "a day like 2030-01-31"),
    "time": (time, "a time of day like 12:00:00"),
    "duration": (timedelta, "a duration like PT1H"),
    "uuid": (UUID, "a UUID"),
    "decimal": (Decimal, "a decimal number as text"),
}
SILENT = frozenset((
    "title", "description", "default", "examples", "deprecated", "discriminator", "$defs",
    "uniqueItems",
))  # fmt: skip


class Misfit(NamedTuple):
    """A validation error. `pointer` is its location in the answer."""

    pointer: str
    text: str


def misfit(schema: Schema, value: Any) -> Misfit | None:
    """Returns the first validation error of `value`, or None if it is valid."""
    try:
        return next(_Validator(schema).at(schema, value, "", 0), None)
    except _TooLong:
        return Misfit("", "this is too long, or nested too deeply: shorten the answer")


def unknown_part(schema: Any) -> str:
    """Describes the schema's first unsupported feature. Returns an empty string if there is
    none."""
    parts, seen = [schema], 0
    while parts:
        part, seen = parts.pop(), seen + 1
        if isinstance(part, bool):
            continue
        if not isinstance(part, dict) or seen > STEPS_MAX:
            return "parts that are not a JSON Schema"
        for name, argument in part.items():
            if name == "format" and not (isinstance(argument, str) and argument in FORMATS):
                return f"format {argument!s:.60}"
            if name == "$ref" and _resolved(schema, argument) is None:
                return f"$ref {argument!s:.60}"
            if name not in CHECKS and name not in SILENT:
                return f"{name!s:.60}"
            if not _is_of_its_kind(name, argument):
                return f"{name} of another type"
        parts += _inner(part)
    return ""


def _inner(part: Schema) -> Iterator[Any]:
    for name in ("$defs", "properties"):
        yield from part.get(name, {}).values()
    for name in ("anyOf", "oneOf", "allOf", "prefixItems"):
        yield from part.get(name, ())
    yield from (part[name] for name in ("items", "additionalProperties") if name in part)


KINDS: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("$defs", "properties"), (dict,)),
    **dict.fromkeys(("anyOf", "oneOf", "allOf", "prefixItems", "enum", "required"), (list,)),
    **dict.fromkeys(("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"), (int, float)),
    **dict.fromkeys(("minLength", "maxLength", "minItems", "maxItems"), (int,)),
}


def _is_of_its_kind(name: str, argument: Any) -> bool:
    if name == "type":
        names = argument if isinstance(argument, list) else [argument]
        return all(isinstance(each, str) and each in TYPES for each in names)
    if name == "required":
        return isinstance(argument, list) and all(isinstance(each, str) for each in argument)
    return name not in KINDS or isinstance(argument, KINDS[name])


def _resolved(root: Schema, reference: Any) -> Schema | None:
    """Resolves a `$ref` of the form `#` or `#/$defs/Name`. Returns None for any other."""
    if reference == "#":
        return root
    beginning, _, name = str(reference).rpartition("/")
    if not isinstance(definitions := root.get("$defs"), dict):
        return None
    found = definitions.get(name.replace("~1", "/").replace("~0", "~"))
    return found if beginning == "#/$defs" and isinstance(found, dict) else None


Misfits = Iterator[Misfit]


class _ValidationContext(NamedTuple):
    """The value being validated, with its location and its subschema."""

    value: Any
    place: str
    depth: int
    schema: Schema

    def below(self, name: str | int) -> str:
        return f"{self.place}/{str(name).replace('~', '~0').replace('/', '~1')}"


class _TooLong(Exception):
    pass


class _Validator:
    def __init__(self, root: Schema) -> None:
        self.root = root
        self.steps = 0
        self._work = 0
        # Both are keyed by `id`: schema and answer outlive the check, and so do their parts.
        self._choices: dict[int, tuple[set[tuple[type, Any]], list[Any]]] = {}
        self._previews: dict[int, str] = {}

    def charge(self, *things: Any) -> None:
        """Charges the size of these values to the validation's work budget, which bounds its CPU
        time. Raises _TooLong when the budget is used up."""
        for each in things:
            if isinstance(each, str):
                self._work += len(each) // CHARACTERS_PER_ITEM
            elif isinstance(each, list | dict):
                self._work += len(each)
        if self._work > WORK_MAX:
            raise _TooLong

    def is_among(self, value: Any, choices: list[Any]) -> bool:
        """Returns whether `value` is in `choices`. Scalars are looked up in a cached set."""
        if id(choices) not in self._choices:
            self._choices[id(choices)] = (
                {(type(each), each) for each in choices if not isinstance(each, list | dict)},
                [each for each in choices if isinstance(each, list | dict)],
            )
        plain, compound = self._choices[id(choices)]
        if not isinstance(value, list | dict):
            return (type(value), value) in plain
        self.charge(compound)
        return value in compound

    def preview(self, value: Any) -> str:
        """Returns the start of a value's JSON for an error message, and caches it."""
        if id(value) not in self._previews:
            text = msgspec.json.encode(value).decode()
            is_long = len(text) > SHOWN_CHARACTERS
            self._previews[id(value)] = f"{text[:SHOWN_CHARACTERS]}..." if is_long else text
        return self._previews[id(value)]

    def at(self, schema: Any, value: Any, place: str, depth: int) -> Misfits:
        self.steps += 1
        if self.steps > STEPS_MAX or depth > DEPTH_MAX:
            raise _TooLong
        if isinstance(schema, bool):
            if not schema:
                yield Misfit(place, "no value is allowed here")
            return
        self.charge(place, schema)
        here = _ValidationContext(value, place, depth + 1, schema)
        for name, argument in schema.items():
            if (check := CHECKS.get(name)) is not None:
                yield from check(self, argument, here)


def _wanted(validator: _Validator, here: _ValidationContext, called: str) -> Misfit:
    validator.charge(called)
    return Misfit(here.place, f"{TAKES}{called}, not {validator.preview(here.value)}")


def _reference(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    validator.charge(argument)
    yield from validator.at(_resolved(validator.root, argument), here.value, here.place, here.depth)


def _type(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    names = argument if isinstance(argument, list) else [argument]
    validator.charge(names)
    for name in names:
        is_bool = isinstance(here.value, bool)  # In Python, bool is a subclass of int.
        if isinstance(here.value, TYPES[name][0]) and is_bool == (name == "boolean"):
            return
    called = " or ".join(TYPES[name][1] for name in names)
    if "object" in names and (fields := here.schema.get("required")):
        called += f" with {', '.join(map(str, fields[:CHOICES_SHOWN]))}"
    yield _wanted(validator, here, called)


def _format(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    kind, called = FORMATS[argument]
    if isinstance(here.value, str):
        validator.charge(here.value)
        try:
            msgspec.convert(here.value, kind)
        except msgspec.ValidationError:
            yield _wanted(validator, here, called)


def _enum(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    if not validator.is_among(here.value, argument):
        choices = ", ".join(msgspec.json.encode(each).decode() for each in argument[:CHOICES_SHOWN])
        more = ", ..." if len(argument) > CHOICES_SHOWN else ""
        yield _wanted(validator, here, f"one of {choices}{more}" if len(argument) > 1 else choices)


def _constant(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    if type(argument) is not type(here.value) or argument != here.value:
        yield _wanted(validator, here, msgspec.json.encode(argument).decode())


def _any(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    """Checks `anyOf`. Reports an error inside a nearly matching option, or else lists all
    options."""
    found: list[Misfit] = []
    for each in argument:
        first = next(validator.at(each, here.value, here.place, here.depth), None)
        if first is None:
            return
        found.append(first)
    inside = next((each for each in found if each.pointer != here.place), None)
    if inside is not None:
        yield inside
        return
    texts = (each.text.removeprefix(TAKES).partition(", not ")[0] for each in found)
    yield _wanted(validator, here, " or ".join(dict.fromkeys(texts)))


def _all(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    for each in argument:
        yield from validator.at(each, here.value, here.place, here.depth)


def _required(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    validator.charge(argument)
    for name in argument if isinstance(here.value, dict) else ():
        # Earlier releases stored questions that require something other than names.
        if not isinstance(name, str) or name not in here.value:
            yield Misfit(here.below(name), "this is missing")


def _properties(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    validator.charge(argument)
    for name, part in argument.items() if isinstance(here.value, dict) else ():
        if name in here.value:
            yield from validator.at(part, here.value[name], here.below(name), here.depth)


def _others(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    known = here.schema.get("properties", {})
    validator.charge(known)
    for name, value in here.value.items() if isinstance(here.value, dict) else ():
        if name in known:
            continue
        if argument is False:
            message = f"there is no such field; the fields are: {', '.join(known) or 'none'}"
            validator.charge(name, message)
            yield Misfit(here.below(name), message)
        else:
            yield from validator.at(argument, value, here.below(name), here.depth)


def _first_items(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    values = here.value if isinstance(here.value, list) else []
    for at, (part, value) in enumerate(zip(argument, values, strict=False)):
        yield from validator.at(part, value, here.below(at), here.depth)


def _items(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
    first = len(here.schema.get("prefixItems", ()))
    values = here.value if isinstance(here.value, list) else []
    for at, value in enumerate(islice(values, first, None), first):
        yield from validator.at(argument, value, here.below(at), here.depth)


Check = Callable[[_Validator, Any, _ValidationContext], Misfits]


def _bound(kinds: tuple[type, ...], is_kept: Callable[[Any, Any], bool], called: str) -> Check:
    def check(validator: _Validator, argument: Any, here: _ValidationContext) -> Misfits:
        is_meant = isinstance(here.value, kinds) and not isinstance(here.value, bool)
        if is_meant and not is_kept(here.value, argument):
            yield _wanted(validator, here, called.format(argument))

    return check


NUMBER = (int, float)
CHECKS: dict[str, Check] = {
    "$ref": _reference,
    "type": _type,
    "format": _format,
    "enum": _enum,
    "const": _constant,
    "anyOf": _any,
    "oneOf": _any,
    "allOf": _all,
    "required": _required,
    "properties": _properties,
    "additionalProperties": _others,
    "prefixItems": _first_items,
    "items": _items,
    "minimum": _bound(NUMBER, ge, "a number of at least {}"),
    "maximum": _bound(NUMBER, le, "a number up to {}"),
    "exclusiveMinimum": _bound(NUMBER, gt, "a number above {}"),
    "exclusiveMaximum": _bound(NUMBER, lt, "a number below {}"),
    "minLength": _bound(
        (str,), lambda value, argument: len(value) >= argument, "{} or more characters"
    ),
    "maxLength": _bound(
        (str,), lambda value, argument: len(value) <= argument, "at most {} characters"
    ),
    "minItems": _bound((list,), lambda value, argument: len(value) >= argument, "{} or more items"),
    "maxItems": _bound((list,), lambda value, argument: len(value) <= argument, "at most {} items"),
}
