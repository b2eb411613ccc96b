"""Generates the component schemas of the OpenAPI document from msgspec types.

msgspec writes JSON Schema 2020-12, which OpenAPI 3.1 accepts. This module adjusts it. Response
types give most fields a default so that clients can read older servers, but this server writes
every field, so they are marked as required. Components keep stable names when their classes are
renamed. Request schemas get the rules that relate their fields.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, get_args, get_origin

import msgspec

from quorate.wire.base import Answer, Items, Page, ReadAsDict
from quorate.wire.cross_field_rules import Rules

REF = "#/components/schemas/{name}"
_REFERRED = re.compile(r'(?<="\$ref":"#/components/schemas/)[^"]+')
# Matches a `type` that is redundant next to `enum` or `$ref`.
_TYPED = re.compile(r'("enum":\[[^\]]*\]|"\$ref":"[^"]*"),"type":"\w+"')
_GENERIC = re.compile(r"(\w+)\[(\w+)\]")
_NOT_IN_KEY = re.compile(r"[^a-zA-Z0-9._-]")
_SHOWN = re.compile("(Answer|Summary)$")
_LISTS = {Page.__name__: "sPage", Items.__name__: "sAnswer"}


def schemas_of(types: list[Any]) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the schema of each type, and the components that those schemas refer to."""
    asked = [*types, *_below(ReadAsDict)]
    schemas, components = msgspec.json.schema_components(asked, ref_template=REF)
    structs = _structs(asked)
    classes = {key: _class_of(key, schema["title"], structs) for key, schema in components.items()}
    for key, kind in classes.items():
        rules: Rules | None = getattr(kind, "RULES", None)
        if kind is not None and rules and (found := rules.schemas(kind)):
            components[key]["allOf"] = found
    names = {key: _complete(schema, classes[key]) for key, schema in components.items()}
    _require_distinct(names)
    text = msgspec.json.encode(
        (schemas[: len(types)], {names[key]: components[key] for key in components})
    )
    plain = _TYPED.sub(r"\1", text.decode())
    renamed = _REFERRED.sub(lambda found: names[found[0]], plain)
    made: tuple[list[dict[str, Any]], dict[str, Any]] = msgspec.json.decode(renamed)
    return made


def _structs(types: Iterable[Any]) -> set[type]:
    """Returns every struct class among these types or nested in them."""
    found: set[type] = set()
    left: list[Any] = list(msgspec.inspect.multi_type_info(types))
    while left:
        each = left.pop()
        if isinstance(each, (list, tuple)):
            left += each
        elif isinstance(each, (msgspec.inspect.Type, msgspec.inspect.Field)):
            if isinstance(each, msgspec.inspect.StructType):
                if each.cls in found:
                    continue
                found.add(each.cls)
            left += msgspec.structs.astuple(each)
    return found


def _below(kind: type[Answer]) -> Iterator[type[Answer]]:
    for each in kind.__subclasses__():
        yield each
        yield from _below(each)


def _class_of(key: str, title: str, structs: set[Any]) -> Any:
    """Returns the struct behind a component, or None for an enum. msgspec uses the name of a class
    as its key, or its whole import path if several classes have that name."""
    if found := _GENERIC.fullmatch(title):
        return next(
            kind
            for kind in structs
            if get_args(kind) and (kind.__name__, get_args(kind)[0].__name__) == found.groups()
        )
    named = [kind for kind in structs if kind.__name__ == title]
    if len(named) > 1:
        named = [kind for kind in named if key == _NOT_IN_KEY.sub("_", _path(kind))]
    return named[0] if named else None


def _path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _require_distinct(names: dict[str, str]) -> None:
    """Raises ValueError if two classes would be the same component, where one would replace the
    other."""
    first: dict[str, str] = {}
    for key, name in names.items():
        if first.setdefault(name, key) != key:
            raise ValueError(
                f"the classes {first[name]} and {key} are both called {name} in the OpenAPI "
                "document: rename one, or give one class another name with its attribute "
                "COMPONENT"
            )


def _complete(schema: dict[str, Any], struct: Any) -> str:
    """Sets the title and required fields of a response schema. Returns the component's name."""
    kind = get_origin(struct) or struct
    if kind is None or not issubclass(kind, Answer):
        return str(schema["title"])
    if kind is struct:
        schema["title"] = _name(kind)
    else:
        schema["title"] = _SHOWN.sub("", _name(get_args(struct)[0])) + _LISTS[kind.__name__]
        del schema["description"]  # It describes the generic list type.
    if not kind.__struct_config__.omit_defaults:
        _require_all(schema)
    elif always := [name for name, each in schema["properties"].items() if "default" not in each]:
        schema["required"] = always
    return str(schema["title"])


def _name(kind: type[Answer]) -> str:
    name: str = vars(kind).get("COMPONENT", kind.__name__)
    return name.removesuffix("View") + "Answer" if name.endswith("View") else name


def _require_all(schema: dict[str, Any]) -> None:
    """Marks all fields as required, except those that may be UNSET, which have no default."""
    required = schema["required"]
    for name, field in schema["properties"].items():
        if "default" in field:
            del field["default"]
            required.append(name)
    schema["required"] = [name for name in schema["properties"] if name in required]
