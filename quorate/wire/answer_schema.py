"""Whether an answer is of the type that a question expects, which is saved as JSON Schema.

Only what types of Python lead to is known: a node shall neither load what a schema points to, nor
run the patterns of others. A schema that says more is refused when the question is asked.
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

STEPS_MAX = 10_000  # places times parts of the schema
# Other work is counted in items of lists and objects, and in stretches of text.
WORK_MAX = 200_000
CHARACTERS_PER_ITEM = 128
DEPTH_MAX = 60
SHOWN_CHARACTERS = 60
CHOICES_SHOWN = 12
TAKES = "this takes "

# By the name of a type: what it takes, and how people call that.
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
    """`pointer` is the place within the answer."""

    pointer: str
    text: str


def misfit(schema: Schema, value: Any) -> Misfit | None:
    """The first place at which the value is something else, with what belongs there."""
    try:
        return next(_Look(schema).at(schema, value, "", 0), None)
    except _TooLong:
        return Misfit("", "this is too long, or nested too deeply: say it in fewer words")


def unknown_part(schema: Any) -> str:
    """What the schema says that nobody here can check; "" if there is nothing."""
    parts, seen = [schema], 0
    while parts:
        part, seen = parts.pop(), seen + 1
        if isinstance(part, bool):
            continue
        if not isinstance(part, dict) or seen > STEPS_MAX:
            return "parts that are no schema"
        for name, said in part.items():
            if name == "format" and not (isinstance(said, str) and said in FORMATS):
                return f"format {said!s:.60}"
            if name == "$ref" and _resolved(schema, said) is None:
                return f"$ref {said!s:.60}"
            if name not in CHECKS and name not in SILENT:
                return f"{name!s:.60}"
            if not _is_of_its_kind(name, said):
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


def _is_of_its_kind(name: str, said: Any) -> bool:
    if name == "type":
        names = said if isinstance(said, list) else [said]
        return all(isinstance(each, str) and each in TYPES for each in names)
    if name == "required":
        return isinstance(said, list) and all(isinstance(each, str) for each in said)
    return name not in KINDS or isinstance(said, KINDS[name])


def _resolved(root: Schema, reference: Any) -> Schema | None:
    """`#` or `#/$defs/Name`; schemas made of types have no others."""
    if reference == "#":
        return root
    beginning, _, name = str(reference).rpartition("/")
    if not isinstance(definitions := root.get("$defs"), dict):
        return None
    found = definitions.get(name.replace("~1", "/").replace("~0", "~"))
    return found if beginning == "#/$defs" and isinstance(found, dict) else None


Misfits = Iterator[Misfit]


class _Here(NamedTuple):
    """A value, where it stands, and the part of the schema that it is held to."""

    value: Any
    place: str
    depth: int
    schema: Schema

    def below(self, name: str | int) -> str:
        return f"{self.place}/{str(name).replace('~', '~0').replace('/', '~1')}"


class _TooLong(Exception):
    pass


class _Look:
    def __init__(self, root: Schema) -> None:
        self.root = root
        self.steps = 0
        self._work = 0
        # Both are keyed by `id`: schema and answer outlive the check, and so do their parts.
        self._choices: dict[int, tuple[set[tuple[type, Any]], list[Any]]] = {}
        self._shown: dict[int, str] = {}

    def charge(self, *things: Any) -> None:
        """Counts the work of going through these lists, objects or texts once."""
        for each in things:
            if isinstance(each, str):
                self._work += len(each) // CHARACTERS_PER_ITEM
            elif isinstance(each, list | dict):
                self._work += len(each)
        if self._work > WORK_MAX:
            raise _TooLong

    def is_among(self, value: Any, choices: list[Any]) -> bool:
        """Plain choices are looked up in a set, so a long list costs nothing for each value."""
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

    def shown(self, value: Any) -> str:
        """The beginning of a value as JSON, which is encoded once however often it is refused."""
        if id(value) not in self._shown:
            text = msgspec.json.encode(value).decode()
            is_long = len(text) > SHOWN_CHARACTERS
            self._shown[id(value)] = f"{text[:SHOWN_CHARACTERS]}..." if is_long else text
        return self._shown[id(value)]

    def at(self, schema: Any, value: Any, place: str, depth: int) -> Misfits:
        self.steps += 1
        if self.steps > STEPS_MAX or depth > DEPTH_MAX:
            raise _TooLong
        if isinstance(schema, bool):
            if not schema:
                yield Misfit(place, "nothing may stand here")
            return
        self.charge(place, schema)
        here = _Here(value, place, depth + 1, schema)
        for name, said in schema.items():
            if (check := CHECKS.get(name)) is not None:
                yield from check(self, said, here)


def _wanted(look: _Look, here: _Here, called: str) -> Misfit:
    look.charge(called)
    return Misfit(here.place, f"{TAKES}{called}, not {look.shown(here.value)}")


def _reference(look: _Look, said: Any, here: _Here) -> Misfits:
    look.charge(said)
    yield from look.at(_resolved(look.root, said), here.value, here.place, here.depth)


def _type(look: _Look, said: Any, here: _Here) -> Misfits:
    names = said if isinstance(said, list) else [said]
    look.charge(names)
    for name in names:
        is_bool = isinstance(here.value, bool)  # which is an integer to Python
        if isinstance(here.value, TYPES[name][0]) and is_bool == (name == "boolean"):
            return
    called = " or ".join(TYPES[name][1] for name in names)
    if "object" in names and (fields := here.schema.get("required")):
        called += f" with {', '.join(map(str, fields[:CHOICES_SHOWN]))}"
    yield _wanted(look, here, called)


def _format(look: _Look, said: Any, here: _Here) -> Misfits:
    kind, called = FORMATS[said]
    if isinstance(here.value, str):
        look.charge(here.value)
        try:
            msgspec.convert(here.value, kind)
        except msgspec.ValidationError:
            yield _wanted(look, here, called)


def _enum(look: _Look, said: Any, here: _Here) -> Misfits:
    if not look.is_among(here.value, said):
        choices = ", ".join(msgspec.json.encode(each).decode() for each in said[:CHOICES_SHOWN])
        more = ", ..." if len(said) > CHOICES_SHOWN else ""
        yield _wanted(look, here, f"one of {choices}{more}" if len(said) > 1 else choices)


def _constant(look: _Look, said: Any, here: _Here) -> Misfits:
    if type(said) is not type(here.value) or said != here.value:
        yield _wanted(look, here, msgspec.json.encode(said).decode())


def _any(look: _Look, said: Any, here: _Here) -> Misfits:
    """If none fits, what is wrong inside of one that nearly does, or what all of them take."""
    found: list[Misfit] = []
    for each in said:
        first = next(look.at(each, here.value, here.place, here.depth), None)
        if first is None:
            return
        found.append(first)
    inside = next((each for each in found if each.pointer != here.place), None)
    if inside is not None:
        yield inside
        return
    texts = (each.text.removeprefix(TAKES).partition(", not ")[0] for each in found)
    yield _wanted(look, here, " or ".join(dict.fromkeys(texts)))


def _all(look: _Look, said: Any, here: _Here) -> Misfits:
    for each in said:
        yield from look.at(each, here.value, here.place, here.depth)


def _required(look: _Look, said: Any, here: _Here) -> Misfits:
    look.charge(said)
    for name in said if isinstance(here.value, dict) else ():
        # Earlier releases stored questions that require something other than names.
        if not isinstance(name, str) or name not in here.value:
            yield Misfit(here.below(name), "this is missing")


def _properties(look: _Look, said: Any, here: _Here) -> Misfits:
    look.charge(said)
    for name, part in said.items() if isinstance(here.value, dict) else ():
        if name in here.value:
            yield from look.at(part, here.value[name], here.below(name), here.depth)


def _others(look: _Look, said: Any, here: _Here) -> Misfits:
    known = here.schema.get("properties", {})
    look.charge(known)
    for name, value in here.value.items() if isinstance(here.value, dict) else ():
        if name in known:
            continue
        if said is False:
            told = f"there is no such field, but {', '.join(known) or 'none at all'}"
            look.charge(name, told)
            yield Misfit(here.below(name), told)
        else:
            yield from look.at(said, value, here.below(name), here.depth)


def _first_items(look: _Look, said: Any, here: _Here) -> Misfits:
    values = here.value if isinstance(here.value, list) else []
    for at, (part, value) in enumerate(zip(said, values, strict=False)):
        yield from look.at(part, value, here.below(at), here.depth)


def _items(look: _Look, said: Any, here: _Here) -> Misfits:
    first = len(here.schema.get("prefixItems", ()))
    values = here.value if isinstance(here.value, list) else []
    for at, value in enumerate(islice(values, first, None), first):
        yield from look.at(said, value, here.below(at), here.depth)


Check = Callable[[_Look, Any, _Here], Misfits]


def _bound(kinds: tuple[type, ...], is_kept: Callable[[Any, Any], bool], called: str) -> Check:
    def check(look: _Look, said: Any, here: _Here) -> Misfits:
        is_meant = isinstance(here.value, kinds) and not isinstance(here.value, bool)
        if is_meant and not is_kept(here.value, said):
            yield _wanted(look, here, called.format(said))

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
    "minimum": _bound(NUMBER, ge, "a number from {} on"),
    "maximum": _bound(NUMBER, le, "a number up to {}"),
    "exclusiveMinimum": _bound(NUMBER, gt, "a number above {}"),
    "exclusiveMaximum": _bound(NUMBER, lt, "a number below {}"),
    "minLength": _bound((str,), lambda value, said: len(value) >= said, "{} or more characters"),
    "maxLength": _bound((str,), lambda value, said: len(value) <= said, "at most {} characters"),
    "minItems": _bound((list,), lambda value, said: len(value) >= said, "{} or more items"),
    "maxItems": _bound((list,), lambda value, said: len(value) <= said, "at most {} items"),
}
