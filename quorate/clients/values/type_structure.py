"""Takes annotations apart. A *record* is a dataclass, attrs class, Struct or pydantic model."""

from __future__ import annotations

import dataclasses
import typing
from collections import abc
from functools import lru_cache
from types import UnionType
from typing import Any, NamedTuple

import msgspec

from ..custom_codecs import cached, is_pydantic_field, is_pydantic_model

# Maps the annotations of JSON arrays to the class that the receiver gets.
ARRAYS: dict[Any, type] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    tuple: tuple,
    frozenset: frozenset,
}
MAPPINGS = (dict, abc.Mapping, abc.MutableMapping)


class Field(NamedTuple):
    name: str
    key: str  # The field's name in JSON.
    kind: Any


def origin_of(kind: Any) -> Any:
    return kind if isinstance(kind, type) else typing.get_origin(kind) or kind


@cached
def members_of(kind: Any) -> tuple[Any, ...]:
    """Returns the members of a union, or else the type itself, without aliases and metadata."""
    if isinstance(kind, type):
        return (Any if kind is object else kind,)
    origin = typing.get_origin(kind)
    if origin in (typing.Union, UnionType):
        return tuple(each for part in typing.get_args(kind) for each in members_of(part))
    if origin in (typing.Annotated, typing.Final):
        return members_of(typing.get_args(kind)[0])
    if isinstance(kind, typing.NewType):
        return members_of(kind.__supertype__)
    if type(kind).__name__ == "TypeAliasType":
        return members_of(kind.__value__)
    return (Any if kind is None or isinstance(kind, typing.TypeVar) else kind,)


@cached
def is_record(kind: Any) -> bool:
    cls = origin_of(kind)
    return isinstance(cls, type) and (
        dataclasses.is_dataclass(cls)
        or issubclass(cls, msgspec.Struct)
        or is_pydantic_model(cls)
        or hasattr(cls, "__attrs_attrs__")
    )


@cached
def is_typed_dict(kind: Any) -> bool:
    return hasattr(origin_of(kind), "__required_keys__")


def is_mapping(kind: Any) -> bool:
    return origin_of(kind) in MAPPINGS or is_typed_dict(kind)


def is_root_model(kind: Any) -> bool:
    return getattr(kind, "__pydantic_root_model__", False)


@lru_cache(maxsize=1_000)
def fields_of(kind: Any) -> dict[str, Field]:
    """Returns the fields of a record, TypedDict or named tuple by name."""
    cls = origin_of(kind)
    if is_pydantic_model(cls):
        by_alias = cls.model_config.get("serialize_by_alias")
        return {
            name: Field(name, (by_alias and field.serialization_alias) or name, field.annotation)
            for name, field in cls.model_fields.items()
        }
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except (NameError, TypeError):
        hints = {}
    if dataclasses.is_dataclass(cls):
        defaults = {field.name: field.default for field in dataclasses.fields(cls)}
        names = [*defaults]
        hints = {name: with_constraints_of(defaults[name], hints.get(name, Any)) for name in names}
    elif hasattr(cls, "__attrs_attrs__"):
        names = [field.name for field in cls.__attrs_attrs__]
    else:
        names = list(getattr(cls, "__struct_fields__", getattr(cls, "_fields", hints)))
    bound = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(kind), strict=False))
    return {
        name: Field(name, key, _substitute(_without_qualifier(hints.get(name, Any)), bound))
        for name, key in zip(names, getattr(cls, "__struct_encode_fields__", names), strict=True)
    }


def _without_qualifier(kind: Any) -> Any:
    """Removes `Required`, `NotRequired` and `ReadOnly` from the annotation of a TypedDict's key."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return annotated(_without_qualifier(arguments[0]), arguments[1:])
    is_qualifier = getattr(origin, "_name", "") in ("Required", "NotRequired", "ReadOnly")
    return _without_qualifier(arguments[0]) if is_qualifier else kind


def annotated(kind: Any, metadata: abc.Sequence[Any]) -> Any:
    return typing.Annotated[(kind, *metadata)] if metadata else kind


def with_constraints_of(default: Any, kind: Any) -> Any:
    """If the default is pydantic's `Field`, adds its constraints to the annotation. As in pydantic,
    they come before the annotation's own metadata."""
    if not is_pydantic_field(default):
        return kind
    is_annotated = typing.get_origin(kind) is typing.Annotated
    inner, *metadata = typing.get_args(kind) if is_annotated else (kind,)
    return annotated(inner, [*default.metadata, *metadata])


def _substitute(kind: Any, bound: dict[Any, Any]) -> Any:
    if isinstance(kind, typing.TypeVar):
        return bound.get(kind, kind)
    if bound and typing.get_origin(kind) and (variables := getattr(kind, "__parameters__", ())):
        return kind[tuple(bound.get(each, Any) for each in variables)]
    return kind


def item_type(container: Any, key: Any) -> Any:
    """Returns the annotation of the item with this key or index."""
    if is_typed_dict(container) or is_record(container):
        field = fields_of(container).get(key)
        return Any if field is None else field.kind
    origin, arguments = origin_of(container), typing.get_args(container)
    if hasattr(origin, "_fields"):
        origin, arguments = tuple, tuple(field.kind for field in fields_of(container).values())
    if origin is tuple and ... not in arguments:
        return arguments[key] if key < len(arguments) else Any
    return arguments[0 if origin is tuple else -1] if arguments else Any


def key_type(mapping: Any) -> Any:
    return str if is_typed_dict(mapping) else (*typing.get_args(mapping), Any)[0]


def member_for(kind: Any, value: Any) -> Any:
    """Returns the member of the annotation that describes a decoded value, or else Any."""
    members = members_of(kind)
    if len(members) == 1:
        return members[0]
    for member in members:
        origin = origin_of(member)
        if type(value) is (dict if is_mapping(member) else ARRAYS.get(origin, origin)):
            return member
    return Any


@cached
def has_record(kind: Any, seen: tuple[Any, ...] = ()) -> bool:
    """Returns whether the annotation names a record at any depth."""
    return kind not in seen and any(
        is_record(member) or any(has_record(part, (*seen, kind)) for part in parts_of(member))
        for member in members_of(kind)
    )


def parts_of(kind: Any) -> list[Any]:
    """Returns the annotations of the fields, keys and items of a type that is not a union."""
    if is_record(kind) or is_typed_dict(kind):
        return [field.kind for field in fields_of(kind).values()]
    if origin_of(kind) in (*ARRAYS, *MAPPINGS):
        return [part for part in typing.get_args(kind) if part is not ...]
    return []


@cached
def contents_of(kind: Any) -> tuple[Any, ...]:
    """Returns every type and every metadata of `Annotated` in an annotation, at any depth. It does
    not look into pydantic models."""
    found: list[Any] = []
    pending = [kind]
    while pending:
        if (part := pending.pop()) in found:
            continue
        found.append(part)
        origin, arguments = typing.get_origin(part), typing.get_args(part)
        if origin is typing.Annotated:
            pending.append(arguments[0])
            found += arguments[1:]
        elif origin is not typing.Literal and not is_pydantic_model(part):
            pending += [*arguments, *alias_targets(part), *_field_types(origin_of(part))]
    return tuple(found)


def alias_targets(kind: Any) -> list[Any]:
    """Returns the type for which a `NewType` or a type alias stands. Other types have none."""
    if isinstance(kind, typing.NewType):
        return [kind.__supertype__]
    origin = origin_of(kind)
    return [origin.__value__] if type(origin).__name__ == "TypeAliasType" else []


def _field_types(cls: Any) -> list[Any]:
    has_fields = is_record(cls) or is_typed_dict(cls) or hasattr(cls, "_fields")
    return [field.kind for field in fields_of(cls).values()] if has_fields else []
