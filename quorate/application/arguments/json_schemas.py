"""Generates the JSON Schema of an annotation with msgspec and pydantic.

Equal code must give equal schemas in every process. So a schema has no defaults, which may come
from a clock or the environment, no names of modules, and nothing in the order of a set.
"""

from contextlib import suppress
from typing import Any, Literal, get_args

import msgspec

from ...clients.custom_codecs import has_pydantic_model
from ...clients.values import type_structure as types
from ...clients.values.markers import has_pydantic_rules, name_of, needs_pydantic
from ...system.fork_safety import late_import
from ...wire.contracts import CLASS_KEYWORD, ORDER_KEYWORD
from .sender_shapes import numbered_names

Schema = dict[str, Any]

DEFINITIONS = "#/$defs/"
ONE_SCHEMA = ("items", "additionalProperties", "propertyNames", "not")
UNIONS = ("anyOf", "oneOf")
SCHEMA_LISTS = (*UNIONS, "allOf", "prefixItems")
SCHEMAS_BY_NAME = ("properties", "patternProperties")
SETS = ("enum", "required")
CONSTRAINTS = (
    *("type", "const", "format", "pattern", "contentEncoding", "uniqueItems", "multipleOf"),
    *("minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "minLength", "maxLength"),
    *("minItems", "maxItems", "minProperties", "maxProperties"),
)


def schema_of(kind: Any) -> Schema:
    """Returns a self-contained schema. A type that neither library describes allows any value."""
    return SchemaWriter().schema_of(kind)


class SchemaWriter:
    """Writes the schemas from which digests are computed, so its output must never change."""

    mode: Literal["validation", "serialization"] = "validation"
    further_keywords: tuple[str, ...] = ()

    def schema_of(self, kind: Any) -> Schema:
        normaliser = _Normaliser((*CONSTRAINTS, *self.further_keywords))
        schema: Schema = normaliser.normalise(self.generate(kind, ()), {})
        if orders := self.orders(kind):
            schema[ORDER_KEYWORD] = orders
        return schema | {"$defs": normaliser.definitions} if normaliser.definitions else schema

    def orders(self, kind: Any) -> list[Any]:
        return sorted(filter(None, map(numbered_names, types.types_in([kind]))))

    def record_keywords(self, kind: Any) -> Schema:
        """Returns further keywords for a record that neither library describes."""
        return {}

    def generate(self, kind: Any, enclosing: tuple[Any, ...]) -> Schema:
        if kind in enclosing:
            return {}
        with suppress(Exception):  # Both libraries call hooks of the user's types.
            if has_pydantic_model(kind) or has_pydantic_rules(kind) or needs_pydantic(kind):
                return self._pydantic_schema(kind)
        with suppress(Exception):
            if not types.msgspec_gap(kind):
                return msgspec.json.schema(kind, schema_hook=self._custom_schema)
        return self._from_parts(kind, (*enclosing, kind))

    def pydantic_generator(self) -> Any:
        with late_import():
            from pydantic.json_schema import GenerateJsonSchema

        class Quiet(GenerateJsonSchema):
            def emit_warning(self, kind: Any, detail: str) -> None:
                """The user has not asked for this schema, so its gaps deserve no warning."""

            def model_schema(self, schema: Any) -> Schema:
                return _with_json_names(super().model_schema(schema), schema["cls"])

        return Quiet

    def _pydantic_schema(self, kind: Any) -> Schema:
        """Models travel by the names of their fields, unless they set `serialize_by_alias`."""
        with late_import():
            from pydantic import TypeAdapter

        return TypeAdapter(kind).json_schema(
            by_alias=False, schema_generator=self.pydantic_generator(), mode=self.mode
        )

    def _custom_schema(self, kind: type) -> Schema:
        if hasattr(kind, "__get_pydantic_core_schema__"):
            return self._pydantic_schema(kind)
        return {"format": kind.__name__}

    def _from_parts(self, kind: Any, enclosing: tuple[Any, ...]) -> Schema:
        """Describes a type that needs markers, such as a union of dataclasses."""
        members = types.members_of(kind)
        if members != (kind,):
            return {"anyOf": [self.generate(member, enclosing) for member in members]}
        if types.is_record(kind) or types.is_typed_dict(kind):
            fields = types.fields_of(kind).values()
            properties = {field.key: self.generate(field.kind, enclosing) for field in fields}
            record: Schema = {"type": "object", "title": name_of(kind), "properties": properties}
            if (extra := types.extra_items(kind)) is not None:
                record["additionalProperties"] = self.generate(extra, enclosing)
            return record | self.record_keywords(kind)
        parts = [self.generate(part, enclosing) for part in types.parts_of(kind)]
        if not parts:
            return {}
        if types.is_mapping(kind):
            return {"type": "object", "additionalProperties": parts[-1]}
        if types.origin_of(kind) is tuple and ... not in get_args(kind):
            count = len(parts)
            return {"type": "array", "prefixItems": parts, "minItems": count, "maxItems": count}
        return {"type": "array", "items": {"anyOf": parts}}


def _with_json_names(schema: Schema, model: Any) -> Schema:
    keys = {name: field.key for name, field in types.fields_of(model).items()}
    if properties := schema.get("properties"):
        schema["properties"] = {keys.get(name, name): each for name, each in properties.items()}
    if required := schema.get("required"):
        schema["required"] = [keys.get(name, name) for name in required]
    return schema


def _class_name(schema: Any, scope: dict[str, Schema]) -> str:
    if not isinstance(schema, dict):
        return ""
    scope = scope | schema.get("$defs", {})
    target = scope.get(schema.get("$ref", "").removeprefix(DEFINITIONS), schema)
    return str(target.get("title", "")) if "properties" in target else ""


def _name_classes(members: list[Schema], names: list[str]) -> None:
    """A marker selects a member of a union by name. The name of a lone class does not matter."""
    if sum(map(bool, names)) > 1:
        for member, name in zip(members, names, strict=True):
            if name:
                member[CLASS_KEYWORD] = name


class _Normaliser:
    """Keeps the keywords that restrict values, and numbers the definitions in the order of use."""

    def __init__(self, constraints: tuple[str, ...]) -> None:
        self._constraints = constraints
        self.definitions: dict[str, Schema] = {}
        self._names: dict[int, str] = {}  # by the identity of the original definition

    def normalise(self, schema: Any, scope: dict[str, Schema]) -> Any:
        if not isinstance(schema, dict):
            return schema
        scope = scope | schema.get("$defs", {})
        result: Schema = {}
        for keyword, value in sorted(schema.items()):
            if keyword == "$ref":
                result[keyword] = self._reference(value, scope)
            elif keyword in ONE_SCHEMA:
                result[keyword] = self.normalise(value, scope)
            elif keyword in SCHEMA_LISTS:
                # The cache of `typing` returns a union in the order in which it was first written.
                members = sorted(value, key=repr) if keyword in UNIONS else value
                result[keyword] = [self.normalise(each, scope) for each in members]
                if keyword in UNIONS:
                    _name_classes(result[keyword], [_class_name(each, scope) for each in members])
            elif keyword in SCHEMAS_BY_NAME:
                result[keyword] = {key: self.normalise(value[key], scope) for key in sorted(value)}
            elif keyword in SETS and isinstance(value, list):
                result[keyword] = sorted(value, key=repr)
            elif keyword in self._constraints:
                result[keyword] = value
        return result

    def _reference(self, reference: str, scope: dict[str, Schema]) -> str:
        target = scope.get(reference.removeprefix(DEFINITIONS))
        if target is None:
            return reference
        if id(target) not in self._names:
            name = self._names[id(target)] = str(len(self._names))
            self.definitions[name] = self.normalise(target, scope)
        return DEFINITIONS + self._names[id(target)]
