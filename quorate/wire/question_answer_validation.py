"""Validates a person's answer to a question against the question's JSON Schema.

Only the keywords that Python types generate are supported, because a node must not load remote
schemas or run untrusted patterns. A schema with other keywords is rejected when the question is
asked.
"""

from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from operator import ge, gt, le, lt
from typing import Any, NamedTuple
from uuid import UUID

import msgspec

from . import decoders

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
SILENT = frozenset(
    (
        "title",
        "description",
        "default",
        "examples",
        "deprecated",
        "discriminator",
        "$defs",
        "uniqueItems",
    )
)


class SchemaViolation(NamedTuple):
    """A validation error. `pointer` is its location in the answer."""

    pointer: str
    text: str


def find_schema_violation(schema: Schema, value: Any) -> SchemaViolation | None:
    """Returns the first validation error of `value`, or None if it is valid."""
    try:
        return next(Validator(schema).at(schema, value, "", 0), None)
    except BudgetExceeded:
        return SchemaViolation("", "this is too long, or nested too deeply: shorten the answer")


def unsupported_feature(schema: Any) -> str:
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
            if not has_valid_type(name, argument):
                return f"{name} of another type"
        parts += _subschemas(part)
    return ""


def _subschemas(part: Schema) -> Iterator[Any]:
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


def has_valid_type(name: str, argument: Any) -> bool:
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
    prefix, _, name = str(reference).rpartition("/")
    if not isinstance(definitions := root.get("$defs"), dict):
        return None
    found = definitions.get(name.replace("~1", "/").replace("~0", "~"))
    return found if prefix == "#/$defs" and isinstance(found, dict) else None


Misfits = Iterator[SchemaViolation]


class _ValidationContext(NamedTuple):
    """The value being validated, with its location and its subschema."""

    value: Any
    place: str
    depth: int
    schema: Schema

    def child_pointer(self, name: str | int) -> str:
        return f"{self.place}/{str(name).replace('~', '~0').replace('/', '~1')}"


class BudgetExceeded(Exception):
    pass


class Validator:
    def __init__(self, root: Schema) -> None:
        self.root = root
        self.steps = 0
        self._work = 0
        # Both are keyed by `id`: schema and answer outlive the check, and so do their parts.
        self._choices: dict[int, tuple[set[tuple[type, Any]], list[Any]]] = {}
        self._previews: dict[int, str] = {}

    def charge(self, *values: Any) -> None:
        """Charges the size of these values to the validation's work budget, which bounds its CPU
        time. Raises BudgetExceeded when the budget is used up."""
        for each in values:
            if isinstance(each, str):
                self._work += len(each) // CHARACTERS_PER_ITEM
            elif isinstance(each, list | dict):
                self._work += len(each)
        if self._work > WORK_MAX:
            raise BudgetExceeded

    def is_among(self, value: Any, choices: list[Any]) -> bool:
        """Returns whether `value` is in `choices`. Scalars are looked up in a cached set."""
        if id(choices) not in self._choices:
            self._choices[id(choices)] = (
                {(type(each), each) for each in choices if not isinstance(each, list | dict)},
                [each for each in choices if isinstance(each, list | dict)],
            )
        scalars, compound = self._choices[id(choices)]
        if not isinstance(value, list | dict):
            return (type(value), value) in scalars
        self.charge(compound)
        return value in compound

    def preview(self, value: Any) -> str:
        """Returns the start of a value's JSON for an error message, and caches it."""
        if id(value) not in self._previews:
            text = msgspec.json.encode(value).decode()
            is_long = len(text) > SHOWN_CHARACTERS
            self._previews[id(value)] = f"{text[:SHOWN_CHARACTERS]}..." if is_long else text
        return self._previews[id(value)]

    def at(self, schema: Any, value: Any, pointer: str, depth: int) -> Misfits:
        self.steps += 1
        if self.steps > STEPS_MAX or depth > DEPTH_MAX:
            raise BudgetExceeded
        if isinstance(schema, bool):
            if not schema:
                yield SchemaViolation(pointer, "no value is allowed here")
            return
        self.charge(pointer, schema)
        context = _ValidationContext(value, pointer, depth + 1, schema)
        for name, argument in schema.items():
            if (check := CHECKS.get(name)) is not None:
                yield from check(self, argument, context)


def _expectation_error(
    validator: Validator, context: _ValidationContext, expected: str
) -> SchemaViolation:
    validator.charge(expected)
    return SchemaViolation(
        context.place, f"{TAKES}{expected}, not {validator.preview(context.value)}"
    )


def _reference(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    validator.charge(argument)
    yield from validator.at(
        _resolved(validator.root, argument), context.value, context.place, context.depth
    )


def _type(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    names = argument if isinstance(argument, list) else [argument]
    validator.charge(names)
    for name in names:
        is_bool = isinstance(context.value, bool)  # In Python, bool is a subclass of int.
        if isinstance(context.value, TYPES[name][0]) and is_bool == (name == "boolean"):
            return
    expected = " or ".join(TYPES[name][1] for name in names)
    if "object" in names and (fields := context.schema.get("required")):
        expected += f" with {', '.join(map(str, fields[:CHOICES_SHOWN]))}"
    yield _expectation_error(validator, context, expected)


def _format(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    kind, expected = FORMATS[argument]
    if isinstance(context.value, str):
        validator.charge(context.value)
        try:
            decoders.convert(context.value, kind)
        except msgspec.ValidationError:
            yield _expectation_error(validator, context, expected)


def _enum(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    if not validator.is_among(context.value, argument):
        choices = ", ".join(msgspec.json.encode(each).decode() for each in argument[:CHOICES_SHOWN])
        more = ", ..." if len(argument) > CHOICES_SHOWN else ""
        yield _expectation_error(
            validator, context, f"one of {choices}{more}" if len(argument) > 1 else choices
        )


def _constant(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    if type(argument) is not type(context.value) or argument != context.value:
        yield _expectation_error(validator, context, msgspec.json.encode(argument).decode())


def _any_of(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    """Checks `anyOf`. Reports an error inside a nearly matching option, or else lists all
    options."""
    errors: list[SchemaViolation] = []
    for each in argument:
        first_error = next(validator.at(each, context.value, context.place, context.depth), None)
        if first_error is None:
            return
        errors.append(first_error)
    nested_error = next((each for each in errors if each.pointer != context.place), None)
    if nested_error is not None:
        yield nested_error
        return
    texts = (each.text.removeprefix(TAKES).partition(", not ")[0] for each in errors)
    yield _expectation_error(validator, context, " or ".join(dict.fromkeys(texts)))


def _all_of(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    for each in argument:
        yield from validator.at(each, context.value, context.place, context.depth)


def _required(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    validator.charge(argument)
    for name in argument if isinstance(context.value, dict) else ():
        # Earlier releases stored questions that require something other than names.
        if not isinstance(name, str) or name not in context.value:
            yield SchemaViolation(context.child_pointer(name), "this is missing")


def _properties(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    validator.charge(argument)
    for name, part in argument.items() if isinstance(context.value, dict) else ():
        if name in context.value:
            yield from validator.at(
                part, context.value[name], context.child_pointer(name), context.depth
            )


def _additional_properties(
    validator: Validator, argument: Any, context: _ValidationContext
) -> Misfits:
    properties = context.schema.get("properties", {})
    validator.charge(properties)
    for name, value in context.value.items() if isinstance(context.value, dict) else ():
        if name in properties:
            continue
        if argument is False:
            message = f"there is no such field; the fields are: {', '.join(properties) or 'none'}"
            validator.charge(name, message)
            yield SchemaViolation(context.child_pointer(name), message)
        else:
            yield from validator.at(argument, value, context.child_pointer(name), context.depth)


def _prefix_items(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    values = context.value if isinstance(context.value, list) else []
    for at, (part, value) in enumerate(zip(argument, values, strict=False)):
        yield from validator.at(part, value, context.child_pointer(at), context.depth)


def _items(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
    first = len(context.schema.get("prefixItems", ()))
    values = context.value if isinstance(context.value, list) else []
    for at, value in enumerate(islice(values, first, None), first):
        yield from validator.at(argument, value, context.child_pointer(at), context.depth)


Check = Callable[[Validator, Any, _ValidationContext], Misfits]


def _bound(
    value_types: tuple[type, ...], holds: Callable[[Any, Any], bool], expected: str
) -> Check:
    def check(validator: Validator, argument: Any, context: _ValidationContext) -> Misfits:
        applies = isinstance(context.value, value_types) and not isinstance(context.value, bool)
        if applies and not holds(context.value, argument):
            yield _expectation_error(validator, context, expected.format(argument))

    return check


NUMBER = (int, float)
CHECKS: dict[str, Check] = {
    "$ref": _reference,
    "type": _type,
    "format": _format,
    "enum": _enum,
    "const": _constant,
    "anyOf": _any_of,
    "oneOf": _any_of,
    "allOf": _all_of,
    "required": _required,
    "properties": _properties,
    "additionalProperties": _additional_properties,
    "prefixItems": _prefix_items,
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
