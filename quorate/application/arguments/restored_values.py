"""Compares values with their JSON, and restores them from it without validating them again.

All JSON here is decoded: it consists of dicts, lists and scalars.
"""

import dataclasses
from collections.abc import Iterator
from contextlib import suppress
from copy import copy, deepcopy
from datetime import date, datetime
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET

from ...clients import payloads
from ...clients.custom_codecs import STARS, is_pydantic_model, to_plain
from ...clients.values import type_structure as types
from ...clients.values.markers import INPUT_TYPES, TYPE, name_of
from ...errors import PayloadInvalid

MASKED = msgspec.json.decode(STARS)
# pydantic's types whose constraint depends on the time of day.
TIMELESS = {
    "FutureDate": date,
    "PastDate": date,
    "FutureDatetime": datetime,
    "PastDatetime": datetime,
}

Path = types.JsonPath
TypeName = tuple[Path, str]  # The type of a part, by its name in `INPUT_TYPES`, or DICT.
DICT = "dict"  # Unlike a record, a saved dict gets no new keys from later code.


class Change(NamedTuple):
    """A part of a value that its JSON lacks (`is_default`), or has in another form."""

    path: Path
    value: Any
    is_default: bool


class _Text(str):
    """The JSON of a value of the type `kind`, which its annotation does not tell."""

    __slots__ = ("kind",)
    kind: Any


class _Array(list[Any]):
    """Like `_Text`."""

    kind: Any


class _Dict(dict[str, Any]):
    """The JSON of a dict that was saved as a whole."""


def with_types(arguments: dict[str, Any], type_names: list[TypeName]) -> dict[str, Any]:
    """Returns a copy of the JSON from which `restored` makes these parts with their types."""
    arguments = deepcopy(arguments) if type_names else arguments
    for path, name in type_names:
        with suppress(LookupError, TypeError):  # A user's serializer may have moved the part.
            parent: Any = arguments
            for key in path[:-1]:
                parent = parent[key]
            part = parent[path[-1]]
            if name == DICT and isinstance(part, dict):
                part = _Dict(part)
            elif isinstance(part, str | list):
                part = _Text(part) if isinstance(part, str) else _Array(part)
                part.kind = INPUT_TYPES[name]
            parent[path[-1]] = part
    return arguments


def _encode(wanted: Any) -> bytes:
    return msgspec.json.encode(wanted, enc_hook=str)


def as_json(value: Any) -> Any:
    """Returns the JSON of a value, or UNSET if it has none."""
    try:
        return msgspec.json.decode(msgspec.json.encode(value, enc_hook=_to_plain))
    except Exception:  # A user's serializer may raise anything.
        return UNSET


def _to_plain(value: Any) -> Any:
    if is_pydantic_model(type(value)):
        dumped = value.model_dump(mode="json", round_trip=True, by_alias=True, warnings=False)
        _add_generated_fields(value, dumped)
        return dumped
    return to_plain(value)


def _add_generated_fields(value: Any, dumped: Any) -> None:
    """Puts the true values of fields with factories into a model's JSON, at any depth. The model's
    serializers may have masked or excluded them."""
    if isinstance(value, list | tuple) and isinstance(dumped, list):
        for item, part in zip(value, dumped, strict=False):
            _add_generated_fields(item, part)
    elif isinstance(value, dict) and isinstance(dumped, dict):
        for key in value.keys() & dumped.keys():
            _add_generated_fields(value[key], dumped[key])
    elif is_pydantic_model(type(value)) and isinstance(dumped, dict):
        for name, field in types.pydantic_fields_of(type(value)).items():
            key = field.saved_key
            part = getattr(value, name, None)
            is_generated = field.default.factory is not None and name not in value.model_fields_set
            if is_generated and (true_json := as_json(part)) is not UNSET:
                dumped[key] = true_json
            else:
                _add_generated_fields(part, dumped.get(key))


def changes_of(sent: Any, bound: Any, path: Path = ()) -> Iterator[Change]:
    """Yields what decoding has added to the JSON `sent`, or changed in it. `bound` is the JSON of
    the decoded value, which hides secrets."""
    if bound is UNSET or bound in (sent, MASKED):
        return
    if isinstance(sent, dict) and isinstance(bound, dict):
        for key, value in bound.items():
            yield from changes_of(sent.get(key, UNSET), value, (*path, key))
    elif isinstance(sent, list) and isinstance(bound, list) and len(sent) == len(bound):
        for index, value in enumerate(bound):
            yield from changes_of(sent[index], value, (*path, index))
    else:
        yield Change(path, bound, sent is UNSET)


def apply_change(sent: Any, change: Change) -> bool:
    """Changes the JSON in place. Returns False if it has no place for the change."""
    with suppress(LookupError, TypeError):
        for key in change.path[:-1]:
            sent = sent[key]
        if not (change.is_default and change.path[-1] in sent):
            sent[change.path[-1]] = change.value
            return True
    return False


def restored(kind: Any, wanted: Any, value: Any = UNSET) -> Any:
    """Returns a value of the annotation `kind` whose JSON is `wanted`. It keeps as much as possible
    of `value`, which today's code has decoded. Raises PayloadInvalid if the types do not match."""
    if Any in types.members_of(kind) and isinstance(wanted, _Text | _Array):
        kind = wanted.kind
        value = value if isinstance(value, kind) else UNSET
    elif (
        kind is Any and isinstance(value, tuple(INPUT_TYPES.values())) and as_json(value) != wanted
    ):
        value = UNSET
    if value is UNSET:
        value = _decoded(kind, wanted)
    changes = () if value is UNSET else changes_of(wanted, as_json(value))
    paths = [each.path for each in changes if not each.is_default]
    paths += _lost_types(kind, wanted, value)
    if value is not UNSET and not paths:
        return value
    if (corrected := _corrected(kind, wanted, value, paths)) is not UNSET:
        return corrected
    if wanted is None:
        return None
    members = (type(value), Any) if kind is Any and value is not None else types.members_of(kind)
    marked = wanted.get(TYPE) if isinstance(wanted, dict) else None
    for member in sorted(members, key=lambda each: not _has_name(each, marked)):
        with suppress(Exception):  # The constructor of a user's class may raise anything.
            return _unvalidated(member, wanted)
    if value is UNSET:
        raise PayloadInvalid(f"a saved argument does not match its declared type {kind!r}")
    return value


def _lost_types(kind: Any, wanted: Any, value: Any, path: Path = ()) -> Iterator[Path]:
    """Yields the parts that have lost their saved type or keys."""
    if isinstance(wanted, _Text | _Array) and not isinstance(value, wanted.kind):
        if Any in types.members_of(kind):
            yield path
    elif isinstance(wanted, _Dict) and type(value) is dict and value.keys() != wanted.keys():
        yield path
    elif isinstance(wanted, dict | list):
        saved = wanted if isinstance(wanted, dict) else dict(enumerate(wanted))
        for key, part_kind, part in _parts(types.member_for(kind, value), value):
            yield from _lost_types(part_kind, saved.get(key), part, (*path, key))


def undeclared_types(kind: Any, value: Any, path: Path) -> Iterator[TypeName]:
    """Yields the types that neither the JSON nor the annotation tells, the innermost first."""
    if value is None or type(value) in (str, int, float, bool):
        return
    member = types.member_for(kind, value)
    for key, part_kind, part in _parts(member, value):
        yield from undeclared_types(part_kind, part, (*path, key))
    names = (name for name, cls in INPUT_TYPES.items() if isinstance(value, cls))
    if member is Any and (name := next(names, "")):
        yield path, name
    elif type(value) is dict and all(type(key) is str for key in value):
        yield path, DICT


def _parts(kind: Any, value: Any) -> Iterator[tuple[str | int, Any, Any]]:
    """Yields the JSON key, the annotation and the value of each part of a container or record."""
    if type(value) in (dict, list, tuple, set, frozenset):
        for key, part in value.items() if type(value) is dict else enumerate(value):
            yield str(key) if type(value) is dict else key, types.item_type(kind, key), part
    elif types.is_record(type(value)):
        cls: Any = type(value)
        for field in types.fields_of(cls).values():
            yield field.saved_key, field.kind, getattr(value, field.name, None)


class BoundField(NamedTuple):
    """A field of a decoded record, or a parameter, which has no `record`."""

    name: str
    default: types.Default
    value: Any
    record: Any = None

    @property
    def is_set(self) -> bool:
        """Whether pydantic has got the field's value from the payload or from a validator."""
        return is_pydantic_model(type(self.record)) and self.name in self.record.model_fields_set

    @property
    def may_have_another_key(self) -> bool:
        """A validator that sees the whole input may take the field from any key."""
        if not self.is_set:
            return False
        validators = self.record.__pydantic_decorators__.model_validators.values()
        return any(each.info.mode != "after" for each in validators)


def fields_in(value: Any, path: Path) -> Iterator[tuple[Path, BoundField]]:
    """Yields each field of each record in a value that has a JSON form."""
    cls: Any = type(value)
    if types.is_root_model(cls):
        yield from fields_in(value.root, path)
    elif types.is_record(cls):
        for field in types.fields_of(cls).values():
            part = getattr(value, field.name, None)
            yield (*path, field.saved_key), BoundField(field.name, field.default, part, value)
            yield from fields_in(part, (*path, field.saved_key))
    elif isinstance(value, dict):
        for key, part in value.items():
            json_key = key if type(key) is str else str(as_json(key))
            yield from fields_in(part, (*path, json_key))
    elif isinstance(value, list | tuple | set | frozenset):
        for index, part in enumerate(value):
            yield from fields_in(part, (*path, index))


def _has_name(kind: Any, name: str | None) -> bool:
    return types.is_record(kind) and name_of(types.origin_of(kind)) == name


def _decoded(kind: Any, wanted: Any) -> Any:
    try:
        return payloads.decoder_for(kind, "an argument")(_encode(wanted))
    except Exception:  # A user's validator may raise anything.
        return UNSET


def _corrected(kind: Any, wanted: Any, value: Any, paths: list[Path]) -> Any:
    """Returns a copy of a record, list or dict in which the parts at `paths` are restored, or UNSET
    for other values."""
    member = types.member_for(kind, value)
    if type(value) is list and isinstance(wanted, list) and len(value) == len(wanted):
        pairs = enumerate(zip(wanted, value, strict=True))
        return [restored(types.item_type(member, index), *pair) for index, pair in pairs]
    are_dicts = type(value) is dict and isinstance(wanted, dict)
    if are_dicts and (isinstance(wanted, _Dict) or value.keys() == wanted.keys()):
        return {
            key: restored(types.item_type(member, key), part, value.get(key, UNSET))
            for key, part in wanted.items()
        }
    if not (types.is_record(type(value)) and isinstance(wanted, dict)):
        return UNSET
    if types.is_root_model(type(value)):
        return UNSET
    record = copy(value)
    wanted = {key: wanted[key] for key in wanted.keys() & {path[0] for path in paths if path}}
    for name, field_kind, part in _fields(
        member if types.is_record(member) else type(value), wanted
    ):
        _set_field(record, name, restored(field_kind, part, getattr(value, name, UNSET)))
    return record


def _unvalidated(kind: Any, wanted: Any) -> Any:
    """Builds a value of one member of a union. Raises an exception if `wanted` is not of it."""
    origin = types.origin_of(kind)
    if types.is_root_model(origin):
        return origin.model_construct(restored(types.item_type(kind, "root"), wanted))
    if types.is_record(kind) and isinstance(wanted, dict):
        values = {
            name: restored(field_kind, part) for name, field_kind, part in _fields(kind, wanted)
        }
        return _record(origin, values)
    if types.is_mapping(kind) and isinstance(wanted, dict):
        keys = _decoded(dict.__class_getitem__((types.key_type(kind), Any)), wanted)
        pairs = zip(keys, wanted.values(), strict=True)
        return {key: restored(types.item_type(kind, key), part) for key, part in pairs}
    if origin in types.ARRAYS and isinstance(wanted, list):
        items = (restored(types.item_type(kind, index), part) for index, part in enumerate(wanted))
        return types.ARRAYS[origin](items)
    kind = TIMELESS.get(getattr(kind, "__name__", ""), kind)
    return payloads.decoder_for(kind, "an argument")(_encode(wanted))


def _fields(kind: Any, wanted: dict[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Yields the name, the annotation and the JSON of each field of a record that `wanted` has."""
    for field in types.fields_of(kind).values():
        if field.saved_key in wanted:
            yield field.name, field.kind, wanted[field.saved_key]


def _record(cls: Any, values: dict[str, Any]) -> Any:
    if is_pydantic_model(cls):
        required = {
            name for name, field in types.fields_of(cls).items() if not field.default.exists
        }
        if missing := required - values.keys():
            raise PayloadInvalid(f"the field `{min(missing)}` is missing")
        return cls.model_construct(**values)
    if not dataclasses.is_dataclass(cls) or len(values) < len(dataclasses.fields(cls)):
        return cls(**values)
    record = object.__new__(cls)  # type: ignore[arg-type]  # `__post_init__` may validate.
    for name, value in values.items():
        _set_field(record, name, value)
    return record


def _set_field(record: Any, name: str, value: Any) -> None:
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, value)
    else:
        object.__setattr__(record, name, value)
