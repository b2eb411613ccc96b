"""Takes annotations apart. A *record* is a dataclass, attrs class, Struct or pydantic model.

This is the one module that reads how those libraries describe their fields: see `Field`.
"""

import dataclasses
import inspect
import typing
from annotationlib import Format, get_annotations
from collections import abc
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from types import NoneType, UnionType, get_original_bases
from typing import Any

import msgspec

from ..custom_codecs import cached, is_pydantic_field, is_pydantic_model
from . import type_hints
from .type_hints import signature_of

# Maps the annotations of JSON arrays to the class that the receiver gets.
ARRAYS: dict[Any, type] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    tuple: tuple,
    frozenset: frozenset,
}
MAPPINGS = (dict, frozendict, abc.Mapping, abc.MutableMapping)
EMPTY_FACTORIES = (list, dict, set, frozenset, tuple)
NO_DEFAULT: Any = dataclasses.MISSING

JsonPath = tuple[str | int, ...]


class Default(msgspec.Struct, frozen=True):
    """The default of a field or parameter: a constant `value`, a `factory`, or neither.

    It `is_wrapped` if Python sees another object as the default, such as pydantic's `Field` in a
    dataclass, or the `Factory` of attrs.
    """

    value: Any = NO_DEFAULT
    factory: Any = None
    is_wrapped: bool = False

    @property
    def exists(self) -> bool:
        return self.value is not NO_DEFAULT or self.factory is not None

    @property
    def is_generated(self) -> bool:
        """Whether the default may be another value each time."""
        return self.factory is not None and self.factory not in EMPTY_FACTORIES

    @property
    def constant(self) -> Any:
        """The value that the default always has, or NO_DEFAULT."""
        return self.factory() if self.factory in EMPTY_FACTORIES else self.value


class Field(msgspec.Struct, frozen=True):
    """A field of a record, TypedDict or named tuple.

    Attributes:
        name: Its name in Python.
        key: Its name in the JSON that the SDK sends.
        saved_key: Its name in saved arguments, which have pydantic's serialization alias.
        kind: Its annotation.
        default: Its default, if it belongs to a record.
        aliases: The keys and paths at which pydantic looks for it, in order of precedence.
        rules: The constraints and validators that pydantic has taken out of `kind`.
    """

    name: str
    key: str
    saved_key: str
    kind: Any
    default: Default = Default()
    aliases: tuple[str | JsonPath, ...] = ()
    rules: tuple[Any, ...] = ()

    @property
    def kind_with_rules(self) -> Any:
        return annotated(self.kind, self.rules)

    @property
    def spellings(self) -> tuple[str | JsonPath, ...]:
        """Where a payload may have the field, in order of precedence."""
        return (*self.aliases, self.key, self.name) if self.aliases else (self.key,)

    @property
    def alias_keys(self) -> list[str]:
        """The keys of an object that the aliases read."""
        return [each if isinstance(each, str) else str(each[0]) for each in self.aliases]


def origin_of(kind: Any) -> Any:
    return kind if isinstance(kind, type) else typing.get_origin(kind) or kind


@cached
def members_of(kind: Any) -> tuple[Any, ...]:
    """Returns the members of a union, or else the type itself, without aliases and metadata."""
    if isinstance(kind, type):
        return (Any if kind is object else kind,)
    origin = typing.get_origin(kind)
    if origin in (typing.Union, UnionType):
        parts = type_hints.without_sentinels(kind)
        return tuple(each for part in parts for each in members_of(part))
    if origin in (typing.Annotated, typing.Final):
        return members_of(typing.get_args(kind)[0])
    if isinstance(kind, typing.NewType):
        return members_of(kind.__supertype__)
    if type_hints.is_alias(kind):
        return members_of(*alias_targets(kind))
    if origin is tuple:
        return (type_hints.with_spliced_items(kind),)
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


@cached
def extra_items(kind: Any) -> Any:
    """Returns the annotation of the keys that a TypedDict has besides its fields, or None."""
    if not is_typed_dict(kind):
        return None
    for cls, bindings in _with_bases(kind):
        extra = getattr(cls, "__extra_items__", typing.NoExtraItems)
        if extra is typing.Never or getattr(cls, "__closed__", None):
            break
        if extra is not typing.NoExtraItems:
            extra = _without_qualifier(type_hints.evaluated(extra, cls))
            return type_hints.substituted(extra, bindings)
    return None


def _with_bases(kind: Any) -> abc.Iterator[tuple[Any, type_hints.Bindings]]:
    """Yields a class and then its bases, each with the types for which its variables stand."""
    cls = origin_of(kind)
    bindings = type_hints.bindings_of(kind)
    yield cls, bindings
    for base in get_original_bases(cls):
        if isinstance(origin_of(base), type) and origin_of(base) not in (object, typing.Generic):
            yield from _with_bases(type_hints.substituted(base, bindings))


def _bindings_by_field(kind: Any) -> dict[str, type_hints.Bindings]:
    """Returns the type arguments of the class that declares each field."""
    found: dict[str, type_hints.Bindings] = {}
    for cls, bindings in _with_bases(kind):
        for name in get_annotations(cls, format=Format.FORWARDREF):
            if name not in found:
                found[name] = bindings
            elif is_typed_dict(cls):  # It repeats the annotations of its bases.
                found[name] = {**bindings, **found[name]}
    return found


def is_mapping(kind: Any) -> bool:
    return origin_of(kind) in MAPPINGS or is_typed_dict(kind)


def mapping_class(kind: Any) -> type:
    """Returns the class that the receiver of a mapping gets."""
    return frozendict if origin_of(kind) is frozendict else dict


def is_enum_literal(kind: Any) -> bool:
    is_literal = typing.get_origin(kind) is typing.Literal
    return is_literal and any(isinstance(each, Enum) for each in typing.get_args(kind))


def is_root_model(kind: Any) -> bool:
    return getattr(kind, "__pydantic_root_model__", False)


def generic_model_of(cls: Any) -> Any:
    """Returns `Page` for the pydantic model `Page[int]`, and any other class as it is."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def class_to_annotate(value: Any) -> Any:
    """Returns the value's class, but `Page` for `Page[T]`, whose type variable a user lacks."""
    cls = type(value)
    has_variable = getattr(cls, "__pydantic_generic_metadata__", {}).get("parameters")
    return generic_model_of(cls) if has_variable else cls


@lru_cache(maxsize=1_000)
def fields_of(kind: Any) -> dict[str, Field]:
    """Returns the fields of a record, TypedDict or named tuple by name."""
    cls = origin_of(kind)
    if is_pydantic_model(cls):
        return pydantic_fields_of(cls)
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except NameError, TypeError:
        hints = {}
    if dataclasses.is_dataclass(cls):
        declared = {field.name: field.default for field in dataclasses.fields(cls)}
        names = [*declared]
        hints = {name: with_constraints_of(declared[name], hints.get(name, Any)) for name in names}
    elif hasattr(cls, "__attrs_attrs__"):
        names = [field.name for field in cls.__attrs_attrs__]
    else:
        names = list(getattr(cls, "__struct_fields__", getattr(cls, "_fields", hints)))
    bindings = _bindings_by_field(kind)
    hints = {
        name: type_hints.substituted(_without_qualifier(hint), bindings.get(name, {}))
        for name, hint in hints.items()
    }
    keys = getattr(cls, "__struct_encode_fields__", names)
    defaults = _defaults_of(cls)
    aliases = {name: field.aliases for name, field in pydantic_fields_of(cls).items()}
    return {
        name: Field(
            name=name,
            key=key,
            saved_key=key,
            kind=hints.get(name, Any),
            default=defaults.get(name, Default()),
            aliases=aliases.get(name, ()),
        )
        for name, key in zip(names, keys, strict=True)
    }


@cached
def pydantic_fields_of(cls: Any) -> dict[str, Field]:
    """Returns the fields as pydantic reads them. Only its models and dataclasses have any."""
    by_alias = is_pydantic_model(cls) and cls.model_config.get("serialize_by_alias")
    fields = {}
    for name, info in getattr(cls, "__pydantic_fields__", {}).items():
        saved_key = info.serialization_alias or name
        fields[name] = Field(
            name=name,
            key=saved_key if by_alias else name,
            saved_key=saved_key,
            kind=info.annotation,
            default=_pydantic_default(info, is_wrapped=False),
            aliases=_aliases(info.validation_alias),
            rules=tuple(info.metadata),
        )
    return fields


def computed_keys(model: Any) -> dict[str, str]:
    """Returns the keys in JSON of a pydantic model's computed fields, by name."""
    by_alias = model.model_config.get("serialize_by_alias")
    fields = model.model_computed_fields
    return {name: (by_alias and info.alias) or name for name, info in fields.items()}


def _aliases(alias: Any) -> tuple[str | JsonPath, ...]:
    if alias is None:
        return ()
    choices = getattr(alias, "choices", [alias])
    return tuple(each if isinstance(each, str) else tuple(each.path) for each in choices)


def _pydantic_default(info: Any, *, is_wrapped: bool) -> Default:
    if info.is_required() or info.default_factory is not None:
        return Default(factory=info.default_factory, is_wrapped=is_wrapped)
    return Default(info.default, is_wrapped=is_wrapped)


def default_of(declared: Any, factory: Any = None) -> Default:
    """Describes what stands after the `=` of a field or parameter."""
    if is_pydantic_field(declared):
        return _pydantic_default(declared, is_wrapped=True)
    if callable(factory):
        return Default(factory=factory)
    if declared is msgspec.NODEFAULT or declared is inspect.Parameter.empty:
        return Default()
    return Default(declared)


def _defaults_of(cls: Any) -> dict[str, Default]:
    fields: abc.Sequence[Any] = ()
    if dataclasses.is_dataclass(cls):
        fields = dataclasses.fields(cls)
    elif hasattr(cls, "__attrs_attrs__"):
        return _attrs_defaults(cls)
    elif hasattr(cls, "__struct_fields__"):
        with suppress(NameError, TypeError):  # An annotation cannot be resolved.
            fields = msgspec.structs.fields(cls)
    return {each.name: default_of(each.default, each.default_factory) for each in fields}


def _attrs_defaults(cls: Any) -> dict[str, Default]:
    parameters = signature_of(cls).parameters
    defaults = {name: default_of(each.default) for name, each in parameters.items()}
    for field in cls.__attrs_attrs__:
        if callable(factory := getattr(field.default, "factory", None)):
            defaults[field.name] = Default(factory=factory, is_wrapped=True)
    return defaults


@cached
def required_keys(typed_dict: Any) -> set[str]:
    """The class itself overlooks a `NotRequired` in an annotation that is a string."""
    cls = origin_of(typed_dict)
    hints = {}
    with suppress(NameError, TypeError):
        hints = typing.get_type_hints(cls, include_extras=True)
    return {key for key in cls.__required_keys__ if not _is_not_required(hints.get(key))}


def _is_not_required(kind: Any) -> bool:
    origin = typing.get_origin(kind)
    if origin in (typing.Annotated, typing.ReadOnly):
        return _is_not_required(typing.get_args(kind)[0])
    return origin is typing.NotRequired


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


def item_type(container: Any, key: Any) -> Any:
    """Returns the annotation of the item with this key or index."""
    if is_typed_dict(container) or is_record(container):
        field = fields_of(container).get(key)
        return (extra_items(container) or Any) if field is None else field.kind
    origin, arguments = origin_of(container), typing.get_args(container)
    if hasattr(origin, "_fields"):
        origin, arguments = tuple, tuple(field.kind for field in fields_of(container).values())
    if origin is tuple and ... not in arguments:
        return arguments[key] if key < len(arguments) else Any
    return arguments[0 if origin is tuple else -1] if arguments else Any


@cached
def common_item_type(container: Any) -> Any:
    """Returns the annotation of all items, or None if each position or key has its own."""
    origin = origin_of(container)
    is_positional = origin is tuple and ... not in typing.get_args(container)
    if is_positional or hasattr(origin, "_fields") or is_typed_dict(origin) or is_record(origin):
        return None
    kind = item_type(container, 0)
    return NoneType if kind is None else kind


def key_type(mapping: Any) -> Any:
    return str if is_typed_dict(mapping) else (*typing.get_args(mapping), Any)[0]


def member_for(kind: Any, value: Any) -> Any:
    """Returns the member of the annotation that describes a decoded value, or else Any."""
    members = members_of(kind)
    if len(members) == 1:
        return members[0]
    for member in members:
        origin = origin_of(member)
        decoded = mapping_class(member) if is_mapping(member) else ARRAYS.get(origin, origin)
        if type(value) is decoded:
            return member
    return Any


@cached
def has_record(kind: Any) -> bool:
    """Returns whether the annotation names a record at any depth."""
    return any(map(is_record, types_in([kind])))


def is_input_rule(metadata: Any) -> bool:
    """Returns whether this metadata of `Annotated` may see a value before pydantic parses it."""
    is_validator = hasattr(type(metadata), "__get_pydantic_core_schema__")
    return is_validator and type(metadata).__name__ != "AfterValidator"


@cached
def has_input_rule(kind: Any) -> bool:
    """Returns whether such a rule applies to the value as a whole."""
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin is typing.Annotated:
        return any(map(is_input_rule, arguments[1:])) or has_input_rule(arguments[0])
    is_union = origin in (typing.Union, UnionType)
    return any(map(has_input_rule, arguments if is_union else alias_targets(kind)))


@lru_cache(maxsize=1_000)
def excluded_fields(cls: Any) -> tuple[str, ...]:
    """Returns the names of the fields that a pydantic model leaves out of its JSON."""
    fields = cls.model_fields if is_pydantic_model(cls) else {}
    return tuple(name for name, field in fields.items() if field.exclude)


def parts_of(kind: Any) -> list[Any]:
    """Returns the annotations of the fields, keys and items of a type that is not a union."""
    if is_record(kind) or is_typed_dict(kind):
        return _field_types(kind)
    if origin_of(kind) in (*ARRAYS, *MAPPINGS):
        return [part for part in typing.get_args(kind) if part is not ...]
    return []


class Seen:
    """The annotations that a search has reached. Not all of them can be hashed."""

    def __init__(self) -> None:
        self._hashable: set[Any] = set()
        self._others: list[Any] = []

    def add(self, kind: Any) -> bool:
        """Returns whether the annotation is new."""
        try:
            is_new = kind not in self._hashable
            self._hashable.add(kind)
        except TypeError:
            is_new = kind not in self._others
            if is_new:
                self._others.append(kind)
        return is_new


def types_in(kinds: abc.Iterable[Any]) -> abc.Iterator[Any]:
    """Yields the members of these annotations, and their parts at any depth."""
    seen = Seen()
    pending = [*kinds]
    while pending:
        for member in filter(seen.add, members_of(pending.pop())):
            yield member
            pending += parts_of(member)


@cached
def contents_of(kind: Any) -> tuple[Any, ...]:
    """Returns every type and every metadata of `Annotated` in an annotation, at any depth. It does
    not look into pydantic models."""
    found: list[Any] = []
    seen = Seen()
    pending = [kind]
    while pending:
        if not seen.add(part := pending.pop()):
            continue
        found.append(part)
        origin, arguments = typing.get_origin(part), typing.get_args(part)
        if origin is typing.Annotated:
            pending.append(arguments[0])
            found += arguments[1:]
        elif origin is not typing.Literal and not is_pydantic_model(part):
            pending += [*arguments, *alias_targets(part), *_field_types(origin_of(part))]
    return tuple(found)


@cached
def alias_targets(kind: Any) -> list[Any]:
    """Returns the type for which a `NewType` or a type alias stands. Other types have none."""
    if isinstance(kind, typing.NewType):
        return [kind.__supertype__]
    return [type_hints.alias_target(kind)] if type_hints.is_alias(kind) else []


def _field_types(cls: Any) -> list[Any]:
    has_fields = is_record(cls) or is_typed_dict(cls) or hasattr(cls, "_fields")
    kinds = [field.kind for field in fields_of(cls).values()] if has_fields else []
    return kinds if extra_items(cls) is None else [*kinds, extra_items(cls)]


@cached
def msgspec_gap(kind: Any) -> str:
    """Returns which part of the annotation msgspec would misread or crash on, or ""."""
    contents = contents_of(kind)
    if any(map(type_hints.is_recursive_alias, contents)):
        return "a recursive alias"
    if any(map(type_hints.is_sentinel, contents)):
        return "a sentinel"
    if any(map(type_hints.has_variadic_variable, contents)):
        return "a TypeVarTuple"
    if any(type_hints.with_spliced_items(each) is not each for each in contents):
        return "an unpacked tuple"
    if any(extra_items(each) is not None for each in filter(is_typed_dict, contents)):
        return "the extra items of a TypedDict"
    return ""


@cached
def omits_type_arguments(kind: Any) -> bool:
    """Returns whether a part relies on the default of a type variable, which msgspec ignores."""
    return any(type_hints.with_default_arguments(each) is not each for each in contents_of(kind))
