"""Describes the types of a value beside its JSON, for the parts that no annotation restores.

The JSON itself never changes, so a reader that knows no descriptions sees ordinary JSON. The
receiver decodes by its annotation first. `restored` then changes only the parts that are annotated
`Any`, and the zones of datetimes. A description is None for plain JSON, or else one of:

    ["Decimal"]                         a type of LEAVES
    ["zone", "Europe/Paris", fold]      a datetime with a ZoneInfo
    ["tuple", items]                    a type of ARRAYS
    ["object", items]                   a dict with str keys, in the order of the sorted keys
    ["map", keys, items]                a dict with other keys
    ["Counter", description]            a Counter, only with `with_classes`
    ["defaultdict", description, "list"]    likewise, with a factory of FACTORIES
    ["dict", {name: description}]       some fields of an object, which `describe` never writes
    ["class", path, {field: description}, unset fields]     a record, named tuple or enum
    ["named", "Colour", description]    an enum or named tuple that the receiver must annotate
    ["event", description]              a job's payload that comes from an event (events.py)

`items` and `keys` have one description for all, or else an entry for each. An entry that is a
number stands for the entry at that position.

Descriptions are stored, so their format must stay readable. They are not encrypted, so they hold
no data, not even the keys of dicts.

A class is named and looked up only with `with_classes`, which is for values that the application's
own workers have written. Otherwise `path` is empty, and the class comes from the annotation.

The types of arguments or of an event may take 16 KiB, and those of a result 256 KiB. A value that
needs more is refused.

In a run that 0.8.0 or an older release stored, a result needs a return annotation to keep its
types in a later step.
"""

import typing
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from copy import copy
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from itertools import chain, repeat
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import GenericAlias, UnionType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

import msgspec
from msgspec.structs import replace

from ...errors import PayloadInvalid
from ...system.fork_safety import late_import
from .. import payloads
from ..custom_codecs import cached, is_pydantic_model
from . import markers
from . import type_structure as types
from .class_paths import find_class, is_value_class, path_of
from .columns import ROWS_MIN, Column, columns_of
from .comparison import SCALARS, is_plain

type Description = list[Any] | None

_TIMES = (date, time, datetime, timedelta)
_PATHS = (Path, PurePosixPath, PureWindowsPath)
_NUMBERS = (int, float)  # They need a description only as keys.
LEAVES: dict[str, type] = {
    each.__name__: each for each in (Decimal, UUID, bytes, bytearray, *_TIMES, *_PATHS, *_NUMBERS)
}
ARRAYS: dict[str, type] = {each.__name__: each for each in (list, tuple, set, frozenset)}
FACTORIES: dict[str, type] = LEAVES | ARRAYS | {"dict": dict, "str": str}
_NAMES = {cls: name for name, cls in (LEAVES | ARRAYS).items()} | {type(Path()): "Path"}
_SHAPELESS = (SCALARS | _NAMES.keys()) - {datetime, *ARRAYS.values()}  # The class tells all.


def describe(value: Any, *, with_classes: bool = False, with_tuples: bool = True) -> Description:
    """Returns the types that the value's JSON does not show. A part of an unsupported type gets no
    description, so the sender's comparison finds it. Without `with_tuples`, a tuple outside a set
    arrives as a list."""
    return _Writer(with_classes, with_tuples).describe(value)


def describe_message(value: Any) -> Description:
    """Like `describe`, for a sender that does not know the receiver's annotation."""
    return _Writer(with_classes=False, with_tuples=True, is_message=True).describe(value)


def restored(description: Description, got: Any, kind: Any, *, with_classes: bool = False) -> Any:
    """Completes `got`, which was decoded as the annotation `kind`. Raises PayloadInvalid."""
    try:
        return _Reader(with_classes).restored(description, got, kind)
    except PayloadInvalid:
        raise
    except Exception as error:  # A description may be anything, and so may a class's module.
        raise PayloadInvalid(
            f"the value does not match its stored types: {error!r:.200}"
        ) from error


def by_keys(description: Description, value: Any) -> Description:
    """Describes the objects in the parsed JSON `value` by their keys. The receiver may then read an
    object as a class and a class as a dict, or drop fields."""
    match description, value:
        case ["dict", {markers.VALUE: part}], dict():  # A marker is around an earlier result.
            return by_keys(part, value[markers.VALUE])
        case ["dict", parts] | ["class", _, parts, _], dict():
            return ["dict", {key: by_keys(part, value.get(key)) for key, part in parts.items()}]
        case ["object", entries], dict():
            keys = [key for key in value if key != markers.TYPE]
            return by_keys(["dict", _by_key(entries, keys)], value)
        case ["map", keys, entries], dict():
            return ["map", keys, _items_by_keys(entries, value.values())]
        case [name, entries], list() if name in ARRAYS:
            return [name, _items_by_keys(entries, value)]
    return description


def _items_by_keys(entries: list[Any], items: Collection[Any]) -> list[Any]:
    if len(entries) == 1 and len(items) >= ROWS_MIN and _have_same_keys(entries[0], [*items]):
        items = [next(iter(items))]
    return _shortened([by_keys(part, item) for part, item in _paired(entries, items)])


def _have_same_keys(description: Description, column: Column) -> bool:
    """Returns whether one result of `by_keys` fits all these values. False means unknown."""
    if description is None or description[0] in (*LEAVES, "zone"):
        return True
    if description[0] in ARRAYS and len(description[1]) == 1 and {*map(type, column)} == {list}:
        return all(column) and _have_same_keys(description[1][0], [*chain.from_iterable(column)])
    parts = _parts_of_columns(description, columns := columns_of(column), type(column[0]))
    return bool(parts) and all(_have_same_keys(parts[key], columns[key]) for key in columns)


def _parts_of_columns(
    description: list[Any], columns: dict[Any, Column], cls: type
) -> dict[Any, Description]:
    """Returns the description of each column of dicts or lists, or {} if they do not match."""
    match description:
        case ["dict", parts] if cls is dict:
            return {key: parts.get(key) for key in columns}
        case [_, entries] if len(entries) not in (1, len(columns)):
            return {}
        case ["object", entries] if cls is dict:
            return _by_key(entries, columns)
        case [name, entries] if name in ARRAYS and cls is list:
            return {index: part for part, index in _paired(entries, columns)}
    return {}


def parse_types(text: bytes | str) -> Description:
    """Decodes a stored description. Raises PayloadInvalid."""
    description: Description = _decoder(list[Any] | None)(
        text.encode() if isinstance(text, str) else text
    )
    return description


class _Writer(msgspec.Struct, frozen=True):
    with_classes: bool
    with_tuples: bool
    is_message: bool = False

    def describe(self, value: Any) -> Description:
        if is_plain(value):
            return None
        cls: Any = type(value)
        if issubclass(cls, datetime) and isinstance(value.tzinfo, ZoneInfo):
            return ["zone", value.tzinfo.key, value.fold]
        if name := _NAMES.get(cls):
            return self._of_array(name, value) if name in ARRAYS else [name]
        if is_value_class(cls):
            description = self._of_instance(value)
            if self.is_message and needs_annotation(value):
                return ["named", cls.__name__, description]
            return description
        if self.with_classes and cls is Counter:
            return ["Counter", self._of_mapping(value)]
        if self.with_classes and cls is defaultdict and value.default_factory in FACTORIES.values():
            return ["defaultdict", self._of_mapping(value), value.default_factory.__name__]
        return self._of_mapping(value) if issubclass(cls, Mapping) else None

    def _of_array(self, name: str, items: Collection[Any]) -> Description:
        if name in ("set", "frozenset"):  # A list could not be an item.
            return [name, replace(self, with_tuples=True)._of_items(items)]
        parts = self._of_items(items)
        if name == "tuple" and self.with_tuples:
            return [name, parts]
        return ["list", parts] if any(parts) else None

    def _of_items(self, items: Collection[Any]) -> list[Any]:
        parts = self._of_each(items)
        present = [part for part, item in zip(parts, items, strict=True) if item is not None]
        if present and present.count(present[0]) == len(present):  # None fits any description.
            return present[:1]
        return _shortened(parts)

    def _of_each(self, items: Collection[Any]) -> list[Description]:
        """Describes only one of the items that have the same shape."""
        if len(items) < ROWS_MIN:
            return [*map(self.describe, items)]
        shapes = _shapes_of([*items])
        samples = dict(zip(shapes, items, strict=True))
        by_shape = {shape: self.describe(item) for shape, item in samples.items()}
        return [*map(by_shape.__getitem__, shapes)]

    def _of_mapping(self, value: Mapping[Any, Any]) -> Description:
        keys = _shortened([*map(self._of_key, value)])
        if any(keys):
            return ["map", keys, self._of_items([*value.values()])]
        items = self._of_items([value[key] for key in sorted(value, key=_text_of_key)])
        return ["object", items] if any(items) else None

    def _of_key(self, key: Any) -> Description:
        if isinstance(key, Enum) and not (
            self.with_classes or (self.is_message and key != key.value)
        ):
            key = key.value
        return [type(key).__name__] if type(key) in _NUMBERS else self.describe(key)

    def _of_instance(self, value: Any) -> Description:
        cls: Any = type(value)
        names = () if issubclass(cls, Enum) else types.fields_of(cls)
        fields = {name: self.describe(getattr(value, name, None)) for name in names}
        if not self.with_classes:
            described = {name: part for name, part in fields.items() if part}
            return ["class", "", described, []] if described else None
        unset = sorted({*names} - value.model_fields_set) if is_pydantic_model(cls) else []
        return ["class", path_of(types.generic_model_of(cls)), fields, unset]


def _shapes_of(column: Column) -> list[Any]:
    """Returns a key for each value. Values with equal keys have equal descriptions."""
    classes = {*map(type, column)}
    if classes <= _SHAPELESS:
        return [*map(type, column)]
    if classes <= _SHAPELESS | {datetime}:
        return [(id(x.tzinfo), x.fold) if type(x) is datetime else type(x) for x in column]
    if is_plain(column):
        return [each is None for each in column]
    if columns := columns_of(column):
        return [*zip(*map(_shapes_of, columns.values()), strict=True)]
    return [*range(len(column))]


def needs_annotation(value: Any) -> bool:
    """Returns whether this is a named tuple, or an enum member that differs from its value."""
    if isinstance(value, Enum):
        return bool(value != value.value)
    return isinstance(value, tuple) and is_value_class(type(value))


def _text_of_key(key: Any) -> str:
    return str(key.value if isinstance(key, Enum) else key)


def _shortened(parts: list[Description]) -> list[Any]:
    if parts and parts.count(parts[0]) == len(parts):
        return parts[:1]
    positions: dict[bytes, int] = {}
    entries: list[Any] = []
    for position, part in enumerate(parts):
        first = positions.setdefault(msgspec.json.encode(part), position)
        entries.append(part if first == position else first)
    return entries


def _paired(entries: list[Any], items: Collection[Any]) -> Iterable[tuple[Description, Any]]:
    """Returns each item with its description."""
    if len(entries) == 1:
        return zip(entries * len(items), items, strict=True)
    parts = [entries[entry] if type(entry) is int else entry for entry in entries]
    return zip(parts, items, strict=True)


def _by_key(entries: list[Any], keys: Iterable[Any]) -> dict[Any, Description]:
    return {key: part for part, key in _paired(entries, sorted(keys, key=_text_of_key))}


def _without_positions(got: Any, member: Any, entries: list[Any]) -> Any:
    """Returns a container whose items cannot be matched with their descriptions, if it is whole."""
    has_zone = b'"zone"' in msgspec.json.encode(entries)
    is_typed = types.parts_of(member) and Any not in types.contents_of(member)
    if has_zone or not is_typed:
        raise PayloadInvalid(f"the types of the items do not match {member}. Annotate it as Any")
    return got


def _as_subclass(got: dict[Any, Any], factory: str = "") -> dict[Any, Any]:
    return defaultdict(FACTORIES[factory], got) if factory else Counter(got)


class _Reader(msgspec.Struct, frozen=True):
    with_classes: bool
    is_in_class: bool = False  # The description has named a class around this part.

    def restored(self, description: Description, got: Any, kind: Any) -> Any:  # noqa: PLR0912  (a branch for each form)
        if description is None or got is None or _has_validator(kind):
            return got
        name, *details = description
        is_json = Any in types.members_of(kind) and is_plain(got)
        member = types.member_for(kind, got)
        if name == "zone":
            return _in_zone(_decoded(datetime, got) if is_json else got, *details)
        if name == "named":
            if is_json:
                raise PayloadInvalid(f"a {details[0]!s:.80} was sent. Name that class in the type")
            return self.restored(details[1], got, kind)
        if name in ("Counter", "defaultdict") and self.with_classes:
            got = self.restored(details[0], got, kind)
            return _as_subclass(got, *details[1:]) if is_json else got
        if name in ("bytes", "bytearray") and type(got) is str and not is_json:
            raise PayloadInvalid("bytes were sent, which would arrive as base64. Annotate bytes")
        if name in LEAVES:
            return _decoded(LEAVES[name], got) if is_json else got
        if name == "class":
            return self._instance(got, member, is_json, *details)
        cls: Any = type(got)
        if name == "dict" and types.is_record(cls):
            (parts,) = details
            fields = types.fields_of(cls).values()
            named = {each.name: parts.get(each.key) or parts.get(each.name) for each in fields}
            return self._instance(got, member, False, "", named, [])
        if name in ARRAYS and type(got) in ARRAYS.values():
            return self._array(got, member, ARRAYS[name] if is_json else type(got), *details)
        if name in ("object", "map", "dict") and type(got) in (dict, frozendict):
            if name == "object" and len(details[0]) not in (1, len(got)):  # A TypedDict drops keys.
                return _without_positions(got, member, details[0])
            return type(got)(self._entries(name, got, member, *details))
        if is_json:
            raise ValueError(f"{type(got).__name__} is no {name}")
        return got  # The annotation has asked for another type.

    def _array(self, got: Any, member: Any, cls: type, entries: list[Any]) -> Any:
        if isinstance(got, set | frozenset) and len(entries) > 1:  # The set has lost their order.
            return _without_positions(got, member, entries)
        if len(entries) == 1 and (item_kind := types.common_item_type(member)) is not None:
            return cls(self._column(entries[0], [*got], item_kind))
        return cls(
            self.restored(part, item, types.item_type(member, index))
            for index, (part, item) in enumerate(_paired(entries, got))
        )

    def _column(self, description: Description, column: Column, kind: Any) -> Column:
        """Restores values that have the same description and annotation."""
        if description is None or _has_validator(kind):
            return column
        if len(column) >= ROWS_MIN and (found := self._table(description, column, kind)):
            return found
        return [self.restored(description, each, kind) for each in column]

    def _table(self, description: list[Any], column: Column, kind: Any) -> Column:
        """Restores similar values together. Returns [] if they must be restored one by one."""
        name = description[0]
        if name in LEAVES and kind is Any and SCALARS.issuperset(map(type, column)):
            leaves: Column = _decoded(GenericAlias(list, LEAVES[name] | None), column)
            return leaves
        cls = type(column[0])
        columns = columns_of(column)
        if not (columns and (parts := _parts_of_columns(description, columns, cls))):
            return []
        if cls is list and Any in types.members_of(kind):
            if not is_plain(column):
                return []
            cls = ARRAYS[name]
        member = types.member_for(kind, column[0])
        done = [self._column(parts[k], columns[k], types.item_type(member, k)) for k in columns]
        rows = zip(*done, strict=True)
        return [*map(cls, map(zip, repeat(columns), rows) if cls is dict else rows)]

    def _entries(self, name: str, got: Any, member: Any, *details: Any) -> Iterable[Any]:
        if name == "map":
            kind = types.key_type(member)
            keys = [self._key(part, key, kind) for part, key in _paired(details[0], got)]
            items = [*_paired(details[1], got.values())]
        else:
            keys = [*got]
            parts = details[0] if name == "dict" else _by_key(details[0], got)
            items = [(parts.get(key), item) for key, item in got.items()]
        for key, (part, item) in zip(keys, items, strict=True):
            yield key, self.restored(part, item, types.item_type(member, key))

    def _key(self, description: Description, key: Any, kind: Any) -> Any:
        if (
            description is None
            or Any not in types.members_of(kind)
            or description[0] in ("zone", "named")
        ):
            return self.restored(description, key, kind)
        name = description[0]
        cls = self._class(description[1]) if name == "class" else LEAVES[name]
        (restored_key,) = _decoded(dict[cls, None], {key: None})  # type: ignore[valid-type]
        return restored_key

    def _class(self, path: str) -> Any:
        if not (self.with_classes and path):
            raise PayloadInvalid("only an annotation can name the class of this value")
        return find_class(path)

    def _instance(
        self, got: Any, member: Any, is_json: bool, path: str, fields: Any, unset: list[str]
    ) -> Any:
        if is_json and path:
            member = self._class(path)
            _require_fields(member, fields, unset)
            got = _decoded(member, got)
        cls: Any = type(got)
        if not is_value_class(cls) or issubclass(cls, Enum):
            return got
        if self.is_in_class and not is_json:
            _require_fields(cls, fields, unset)
        reader = replace(self, is_in_class=True) if is_json else self
        declared = types.fields_of(member if types.origin_of(member) is cls else cls)
        changes = {
            name: reader.restored(part, getattr(got, name), declared[name].kind)
            for name, part in fields.items()
            if part and name in declared
        }
        return _with_changes(got, changes, unset)


def _require_fields(cls: Any, saved: Iterable[str], unset: list[str]) -> None:
    """Raises PayloadInvalid if the class has changed, so that it would drop or confuse a field."""
    if issubclass(cls, Enum) or (
        is_pydantic_model(cls) and cls.model_config.get("extra") == "allow"
    ):
        return
    names = [*types.fields_of(cls)]
    for position, name in enumerate(saved):
        has_moved = issubclass(cls, tuple) and names[position : position + 1] != [name]
        if has_moved or (name not in names and name not in unset):
            raise PayloadInvalid(f"the class {cls.__name__} has lost or moved its field `{name}`")


def _with_changes(instance: Any, changes: dict[str, Any], unset: list[str]) -> Any:
    if isinstance(instance, tuple):
        return instance._replace(**changes)  # type: ignore[attr-defined]
    instance = copy(instance)  # It may be a shared default.
    is_struct = isinstance(instance, msgspec.Struct)
    assign: Any = msgspec.structs.force_setattr if is_struct else object.__setattr__
    for name, value in changes.items():
        assign(instance, name, value)
    if is_pydantic_model(type(instance)):
        instance.__pydantic_fields_set__.difference_update(unset)
    return instance


@cached
def _has_validator(kind: Any) -> bool:
    """A validator in `Annotated` has seen the JSON, so its result must stay as it is."""
    origin = typing.get_origin(kind)
    if origin is typing.Annotated:
        inner, *metadata = typing.get_args(kind)
        validates = any(hasattr(type(each), "__get_pydantic_core_schema__") for each in metadata)
        return validates or _has_validator(inner)
    is_union = origin in (typing.Union, UnionType)
    return any(
        map(_has_validator, typing.get_args(kind) if is_union else types.alias_targets(kind))
    )


def _decoded(kind: Any, plain: Any) -> Any:
    return _decoder(kind)(msgspec.json.encode(plain))


@lru_cache(maxsize=1_000)
def _decoder(kind: Any) -> payloads.Decoder:
    return payloads.decoder_for(kind, "a value")


@cache
def _zone_names() -> set[str]:
    with late_import():
        return available_timezones()


def _in_zone(got: Any, name: str, fold: int) -> Any:
    """Keeps the instant. It keeps the clock time too, even a time that the zone skips."""
    if not isinstance(got, datetime) or got.tzinfo is None:
        return got
    if name not in _zone_names():  # ZoneInfo would try to import a package of that name.
        raise PayloadInvalid(f"the time zone {name!r:.80} is unknown here. Install tzdata")
    local = got.replace(tzinfo=ZoneInfo(name), fold=fold)
    return local if local.utcoffset() == got.utcoffset() else got.astimezone(local.tzinfo)
