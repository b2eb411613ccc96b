"""Validation rules that span several fields of a request, declared in its class as `RULES`.

Each rule provides both the check, with its message and JSON pointer, and the JSON Schema for the
OpenAPI document. Checks that depend on the clock, on stored state or on the caller do not belong
here.
"""

import re
from collections.abc import Callable, Container, Mapping
from functools import cache
from itertools import permutations, product
from operator import attrgetter
from typing import Any, NamedTuple, get_args

from msgspec import NODEFAULT, UNSET
from msgspec.structs import fields

Schema = dict[str, Any]
RuleViolation = tuple[str, str]  # A violation: its JSON pointer and its message.

NULL: Schema = {"type": "null"}
GIVEN: Schema = {
    "type": ["array", "boolean", "number", "object", "string"],
    "additionalProperties": True,  # Otherwise TypeScript generators assume an empty object.
}
ABSENT: Schema = {"not": {}}  # The field must be missing. A null payload counts as present.


class FieldRule(NamedTuple):
    """One validation rule. `broken` checks a request, and `schema` returns the equivalent JSON
    Schema for a request type. The check is skipped if the field named by `about` is null."""

    broken: Callable[[Any], RuleViolation | None]
    schema: Callable[[type], Schema]
    about: str = ""


class FieldRules:
    """The cross-field validation rules of one request type. For speed, one comparison skips all
    rules about optional fields if those fields are null, which is the usual case."""

    __slots__ = ("_always", "_by_field", "_none", "_values", "all")

    def __init__(self, *rules: FieldRule) -> None:
        self.all = rules
        self._always = [rule.broken for rule in rules if not rule.about]
        by_field: dict[str, list[Callable[[Any], RuleViolation | None]]] = {}
        for rule in rules:
            if rule.about:
                by_field.setdefault(rule.about, []).append(rule.broken)
        self._by_field = list(by_field.values())
        self._values, self._none = _values(*by_field), (None,) * len(by_field)

    def among(self, names: Container[str]) -> FieldRules:
        """Returns the rules that can apply to a request that sets only the fields `names`."""
        return FieldRules(*(rule for rule in self.all if not rule.about or rule.about in names))

    def broken(self, request: Any) -> RuleViolation | None:
        """Returns the request's first violation, or None."""
        for check in self._always:
            if violation := check(request):
                return violation
        if not self._by_field or (values := self._values(request)) == self._none:
            return None
        for value, checks in zip(values, self._by_field, strict=True):
            if value is not None:
                for check in checks:
                    if violation := check(request):
                        return violation
        return None

    def schemas(self, kind: type) -> list[Schema]:
        """Returns the schemas that these rules add to the request type.

        Rules that share an alternative get one schema. A TypeScript client has a type for each
        combination of alternatives, so every further schema would double the compiler's work.
        """
        schemas: list[Schema] = []
        for schema in filter(None, (rule.schema(kind) for rule in self.all)):
            for position, earlier in enumerate(schemas):
                if merged := _merge_schemas(earlier, schema):
                    schemas[position] = merged
                    break
            else:
                schemas.append(schema)
        return schemas


def _values(*names: str) -> Callable[[Any], tuple[Any, ...]]:
    if len(names) > 1:  # With one name, attrgetter returns no tuple.
        return attrgetter(*names)
    return lambda request: tuple(getattr(request, name) for name in names)


def no_schema(kind: type) -> Schema:
    """Returns an empty schema, for a rule that the types or other rules already document."""
    return {}


def is_given(value: Any) -> bool:
    """Returns whether a field is set. None, UNSET and False are not set; 0 and empty strings
    are."""
    return value is not None and value is not UNSET and value is not False


# -- rules ---------------------------------------------------------------------------------------


def exactly_one(*names: str, message: str = "", at: str | None = None) -> FieldRule:
    """Requires exactly one of the fields. `message` overrides the message, and `at` the pointer."""
    values = attrgetter(*names)
    text = message or f"give exactly one of {', '.join(names[:-1])} and {names[-1]}"

    def broken(request: Any) -> RuleViolation | None:
        given_names = [
            name for name, value in zip(names, values(request), strict=True) if is_given(value)
        ]
        if len(given_names) == 1:
            return None
        return at if at is not None else f"/{given_names[1] if given_names else names[0]}", text

    def schema(kind: type) -> Schema:
        omitted = default_schemas(kind, *names)
        return {
            "anyOf": [
                object_schema({**omitted, **is_set_schema(kind, name)}, name) for name in names
            ]
        }

    return FieldRule(broken, schema)


def at_least_one(*names: str, message: str = "", at: str = "") -> FieldRule:
    values = attrgetter(*names)
    text = message or f"name at least one of {', '.join(names)}"

    def broken(request: Any) -> RuleViolation | None:
        return None if any(map(is_given, values(request))) else (at, text)

    def schema(kind: type) -> Schema:
        return {"anyOf": [object_schema(is_set_schema(kind, name), name) for name in names]}

    return FieldRule(broken, schema)


def not_both(one: str, other: str, message: str = "", at: str = "") -> FieldRule:
    """Forbids setting both fields. `one` should be the rarer field, and is the default for `at`."""
    values = attrgetter(one, other)
    violation = at or f"/{one}", message or f"give {one} or {other}, not both"

    def broken(request: Any) -> RuleViolation | None:
        first, second = values(request)
        return violation if is_given(first) and is_given(second) else None

    def schema(kind: type) -> Schema:
        return {"anyOf": [optional_schema(default_schemas(kind, name)) for name in (one, other)]}

    return FieldRule(broken, schema, one)


def only_with(name: str, other: str, message: str = "") -> FieldRule:
    """Allows the field `name` only together with `other`."""
    values = attrgetter(name, other)
    violation = f"/{name}", message or f"this field can only be used together with `{other}`"

    def broken(request: Any) -> RuleViolation | None:
        value, other_value = values(request)
        return violation if is_given(value) and not is_given(other_value) else None

    def schema(kind: type) -> Schema:
        return {
            "anyOf": [
                optional_schema(default_schemas(kind, name)),
                object_schema(is_set_schema(kind, other), other),
            ]
        }

    return FieldRule(broken, schema, name)


def excludes_others(
    name: str, *allowed: str, message: str, usual: Mapping[str, Any] | None = None
) -> FieldRule:
    """If `name` is set, forbids all other fields except `allowed`. A field whose value equals the
    one in `usual` counts as omitted."""

    def other_defaults(kind: type) -> dict[str, Any]:
        defaults = {**_defaults(kind), **(usual or {})}
        return {n: default for n, default in defaults.items() if n not in (name, *allowed)}

    def broken(request: Any) -> RuleViolation | None:
        if not is_given(getattr(request, name)):
            return None
        for other, default in other_defaults(type(request)).items():
            if getattr(request, other) not in (default, UNSET):
                return f"/{other}", message
        return None

    def schema(kind: type) -> Schema:
        omitted = {
            other: _omitted_schema(default) for other, default in other_defaults(kind).items()
        }
        properties = {**is_set_schema(kind, name), **omitted}
        return {
            "anyOf": [optional_schema(default_schemas(kind, name)), object_schema(properties, name)]
        }

    return FieldRule(broken, schema, name)


def matches_pattern(name: str, pattern: str, message: str) -> FieldRule:
    """Requires a field to match `pattern`. The field's type only documents the pattern, because the
    decoder would match it for each of possibly thousands of values in a body."""
    matches = re.compile(pattern).match
    violation = f"/{name}", f"this value does not have the required format: {message}"

    def broken(request: Any) -> RuleViolation | None:
        text = getattr(request, name)
        return None if text is None or matches(text) else violation

    return FieldRule(broken, no_schema, name)


def nested_rules(name: str) -> FieldRule:
    """Applies the rules of the nested request in the field `name`, or of each item in it."""
    pointer = f"/{name.rstrip('_')}"  # For keywords such as `except_`.

    def broken(request: Any) -> RuleViolation | None:
        value = getattr(request, name)
        if value is None:
            return None
        if not isinstance(value, list):
            return _with_pointer_prefix(pointer, value.RULES.broken(value))
        violations = (
            _with_pointer_prefix(f"{pointer}/{n}", each.RULES.broken(each))
            for n, each in enumerate(value)
        )
        return next(filter(None, violations), None)

    return FieldRule(broken, no_schema, name)


def _with_pointer_prefix(pointer: str, violation: RuleViolation | None) -> RuleViolation | None:
    return violation and (pointer + violation[0], violation[1])


# -- schemas -------------------------------------------------------------------------------------


@cache
def _defaults(kind: type) -> Mapping[str, Any]:
    return {each.name: each.default for each in fields(kind) if each.default is not NODEFAULT}


def default_schemas(kind: type, *names: str) -> dict[str, Schema]:
    """Returns the schemas that require these fields to have their defaults."""
    return {name: _omitted_schema(_defaults(kind)[name]) for name in names}


def _omitted_schema(default: Any) -> Schema:
    if default is None:
        return NULL
    return ABSENT if default is UNSET else {"const": default}


def is_set_schema(kind: type, name: str) -> dict[str, Schema]:
    """Returns the schema that requires this field to be set."""
    field = next(each for each in fields(kind) if each.name == name)
    if field.default is UNSET:
        return {name: {}}
    return {name: {"const": True} if _is_boolean(field.type) else GIVEN}


def _is_boolean(annotation: Any) -> bool:
    return annotation is bool or any(map(_is_boolean, get_args(annotation)))


def object_schema(properties: dict[str, Schema], *required: str) -> Schema:
    """Returns an object schema with these properties, of which `required` must be present."""
    return {"required": list(required), "properties": properties}


def optional_schema(properties: dict[str, Schema]) -> Schema:
    """Returns an object schema in which these properties are optional."""
    return {"properties": properties}


def _merge_schemas(first: Schema, second: Schema) -> Schema | None:
    """Turns "A or B" and "A or C" into "A or (B and C)". Returns None for other schemas, and if B
    and C constrain the same field."""
    if any(each.keys() != {"anyOf"} or len(each["anyOf"]) != 2 for each in (first, second)):
        return None
    for (a, b), (other_a, c) in product(
        permutations(first["anyOf"]), permutations(second["anyOf"])
    ):
        b_fields, c_fields = b.get("properties", {}), c.get("properties", {})
        has_only_fields = {*b, *c} <= {"properties", "required"}
        if a == other_a and has_only_fields and b_fields.keys().isdisjoint(c_fields):
            required = dict.fromkeys([*b.get("required", ()), *c.get("required", ())])
            return {"anyOf": [a, object_schema(b_fields | c_fields, *required)]}
    return None
