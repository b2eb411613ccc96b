"""Writes and reads the two markers, which are additional fields in the JSON object of a record.

msgspec or pydantic decodes every part that has no marker. This module only takes apart the
containers and records on the way to a marker, or to a union that those libraries cannot decode.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Raw, ValidationError

from ...wire import decoders
from ..custom_codecs import (
    ModelError,
    from_plain,
    has_pydantic_model,
    is_pydantic_model,
    pydantic_reader,
)
from . import type_structure as types

PREFIX = b'"$quorate_'
_DOLLAR = ord("$")
TYPE = "$quorate_type"
UNSET_FIELDS = "$quorate_unset"

Decoder = Callable[[bytes], Any]

split_object = msgspec.json.Decoder(dict[str, Raw]).decode
split_array = msgspec.json.Decoder(list[Raw]).decode
_join = msgspec.json.encode


class AmbiguousMember(ValidationError):
    """An object without a marker fits several members of a union."""


def library_decoder(kind: Any) -> Decoder:
    """Returns the decoder of msgspec or pydantic. Raises TypeError if neither has one."""
    if is_pydantic_model(kind):
        return pydantic_reader(kind)
    try:
        return decoders.decoder(kind, dec_hook=from_plain).decode
    except TypeError:
        if has_pydantic_model(kind):  # msgspec does not support unions of models.
            with suppress(Exception):  # pydantic may not support the type either.
                return pydantic_reader(kind)
        raise


@types.cached
def _cached_decoder(kind: Any) -> Decoder | None:
    with suppress(TypeError):
        return library_decoder(kind)
    return None


def needs_markers(kind: Any) -> bool:
    """Returns whether neither library can decode the type, as for a union of dataclasses."""
    return _cached_decoder(kind) is None


def decoder(kind: Any) -> Decoder:
    """Returns a decoder that understands markers. Raises TypeError for an unsupported type."""
    try:
        decode = library_decoder(kind)
    except TypeError:
        if not (types.has_record(kind) and _is_supported(kind, ())):
            raise
        return lambda raw: _read(kind, raw)
    if not types.has_record(kind):
        return decode

    def read(raw: bytes) -> Any:
        if type(raw) is bytes and _DOLLAR not in raw:  # Much faster than a search for the prefix.
            return decode(raw)
        return _read(kind, raw) if PREFIX in bytes(raw) else decode(raw)

    return read


def _is_supported(kind: Any, seen: tuple[Any, ...]) -> bool:
    if kind in seen or _cached_decoder(kind) is not None:
        return True
    members = types.members_of(kind)
    if len(members) == 1:
        parts = types.parts_of(members[0]) if members[0] is kind else [members[0]]
    else:
        objects, arrays, scalars = _by_json_type(kind)
        if len(arrays) > 1 or (len(objects) > 1 and not _records_in(kind)):
            return False
        if scalars and _cached_decoder(_union(scalars)) is None:
            return False
        parts = objects + arrays
    return bool(parts) and all(_is_supported(part, (*seen, kind)) for part in parts)


def _union(members: list[Any]) -> Any:
    return typing.Union[tuple(members)]  # noqa: UP007


@types.cached
def _by_json_type(kind: Any) -> tuple[list[Any], list[Any], list[Any]]:
    """Sorts the members of a union into objects, arrays and the rest."""
    members = types.members_of(kind)
    objects = [m for m in members if m is Any or types.is_record(m) or types.is_mapping(m)]
    arrays = [m for m in members if types.origin_of(m) in types.ARRAYS]
    return objects, arrays, [m for m in members if m not in objects and m not in arrays]


@types.cached
def _records_in(kind: Any) -> list[Any]:
    """Returns the records that a marker may select: none if the object could be a user's dict."""
    objects = _by_json_type(kind)[0]
    return objects if all(map(types.is_record, objects)) else []


@types.cached
def _root_model_in(kind: Any) -> Any:
    """Returns the pydantic RootModel that is the annotation's only container, or else None."""
    objects, arrays, _ = _by_json_type(kind)
    is_alone = len(objects) == 1 and not arrays
    return objects[0] if is_alone and types.is_root_model(objects[0]) else None


def _name(record: Any) -> str:
    return str(types.origin_of(record).__name__)


# -- reading ---------------------------------------------------------------------------------------


def _read(kind: Any, text: bytes | Raw) -> Any:
    raw, decode = bytes(text).lstrip(), _cached_decoder(kind)
    if decode is not None and not (PREFIX in raw and types.has_record(kind)):
        return decode(raw)
    objects, arrays, scalars = _by_json_type(kind)
    if root := _root_model_in(kind):
        return pydantic_reader(root, from_json=False)(_read(types.item_type(root, "root"), raw))
    if raw[:1] == b"{" and (records := _records_in(kind)):
        return _read_member(records, raw, decode)
    if raw[:1] == b"{" and len(objects) == 1:
        return _check_length(kind, _read_mapping(objects[0], raw))
    if raw[:1] == b"[" and len(arrays) == 1:
        return _check_length(kind, _read_array(arrays[0], raw))
    if decode is not None:
        return decode(raw)
    return _read(_union(scalars) if scalars else dict if objects else list, raw)


def _check_length(kind: Any, container: Any) -> Any:
    for constraint in getattr(kind, "__metadata__", ()):
        if isinstance(constraint, msgspec.Meta):
            msgspec.convert(list(container), typing.Annotated[list, constraint])
    return container


def _read_array(kind: Any, raw: bytes) -> Any:
    items, origin, arguments = split_array(raw), types.origin_of(kind), typing.get_args(kind)
    if origin is tuple and arguments and ... not in arguments and len(items) != len(arguments):
        raise ValidationError(f"Expected `array` of length {len(arguments)}")
    return types.ARRAYS[origin](_read(types.item_type(kind, i), x) for i, x in enumerate(items))


def _read_mapping(kind: Any, raw: bytes) -> dict[Any, Any]:
    mapping: Any = dict
    items = _read(mapping[types.key_type(kind), Raw], raw)
    if types.is_typed_dict(kind):
        if missing := types.origin_of(kind).__required_keys__ - items.keys():
            raise ValidationError(f"Object missing required field `{min(missing)}`")
        items = {key: item for key, item in items.items() if key in types.fields_of(kind)}
    return {key: _read(types.item_type(kind, key), item) for key, item in items.items()}


def _read_member(records: list[Any], raw: bytes, decode: Decoder | None) -> Any:
    fields = split_object(raw)
    name = msgspec.json.decode(fields.pop(TYPE, b'""'), type=str)
    if len(records) == 1:
        return _read_record(records[0], fields)
    names = " | ".join(map(_name, records))
    fitting = _fitting([each for each in records if name in ("", _name(each))], fields)
    if len(fitting) == 1:
        return fitting[0]
    if not fitting:
        raise ValidationError(f"the {name[:80] or 'object'} fits no member of {names}")
    if decode is not None and not name:  # pydantic chooses, as it does without any marker.
        chosen = decode(_join({key: item for key, item in fields.items() if key != UNSET_FIELDS}))
        return _read_record(type(chosen), fields)
    raise AmbiguousMember(f'the object fits several members of {names}: name one in "{TYPE}"')


def _fitting(records: list[Any], fields: dict[str, Raw]) -> list[Any]:
    """Decodes an object as each record. Returns the values whose fields match the keys best."""
    by_distance: dict[tuple[int, int], list[Any]] = {}
    for record in records:
        with suppress(ValidationError, ModelError):
            value = _read_record(record, fields)
            keys = {field.key for field in types.fields_of(record).values()}
            distance = len(fields.keys() - keys), len(keys - fields.keys())
            by_distance.setdefault(distance, []).append(value)
    return by_distance[min(by_distance)] if by_distance else []


def has_choice(kind: Any, seen: tuple[Any, ...] = ()) -> bool:
    """Returns whether the annotation has a union of records at any depth."""
    parts = (part for member in types.members_of(kind) for part in types.parts_of(member))
    return kind not in seen and (
        len(_records_in(kind)) > 1 or any(has_choice(part, (*seen, kind)) for part in parts)
    )


def is_ambiguous(kind: Any, raw: bytes) -> bool:
    """Returns whether the JSON is an unmarked object that fits several members equally well."""
    if len(records := _records_in(kind)) < 2 or raw.lstrip()[:1] != b"{":
        return False
    fields = split_object(raw)
    return TYPE not in fields and len(_fitting(records, fields)) > 1


def _read_record(kind: Any, fields: dict[str, Raw]) -> Any:
    fields = dict(fields)
    unset = msgspec.json.decode(fields.pop(UNSET_FIELDS, b"[]"), type=list[str])
    present = [field for field in types.fields_of(kind).values() if field.key in fields]
    marked = [f for f in present if PREFIX in bytes(fields[f.key]) and types.has_record(f.kind)]
    if not marked and (decode := _cached_decoder(kind)) is not None:
        value = decode(_join(fields))
    elif is_pydantic_model(kind):
        values = msgspec.json.decode(_join(fields))
        values |= {field.key: _read(field.kind, fields[field.key]) for field in marked}
        value = pydantic_reader(kind, from_json=False)(values)
    else:
        _check_struct_options(types.origin_of(kind), fields)
        value = _construct(kind, {f.name: _read(f.kind, fields[f.key]) for f in present})
    if is_pydantic_model(kind):
        value.model_fields_set.difference_update(unset)
    return value


def _check_struct_options(cls: Any, fields: dict[str, Raw]) -> None:
    if config := getattr(cls, "__struct_config__", None):
        if config.tag_field in fields:
            _read(typing.Literal[config.tag], fields[config.tag_field])
        unknown = fields.keys() - {config.tag_field, *cls.__struct_encode_fields__}
        if unknown and config.forbid_unknown_fields:
            raise ValidationError(f"Object contains unknown field `{min(unknown)}`")


def _construct(kind: Any, values: dict[str, Any]) -> Any:
    cls = types.origin_of(kind)
    parameters = inspect.signature(cls).parameters
    try:
        record = cls(**{name: value for name, value in values.items() if name in parameters})
    except (TypeError, ValueError) as error:
        raise ValidationError(str(error)) from error
    for name in values.keys() - parameters.keys():  # Fields with `init=False`.
        object.__setattr__(record, name, values[name])
    return record


# -- writing ---------------------------------------------------------------------------------------


class Writer(msgspec.Struct, frozen=True):
    """Adds markers to the JSON of a value.

    Attributes:
        keeps_unset: Whether unset fields are recorded at all.
        is_strict: The application is strict, so none of its workers is too old for markers.
    """

    keeps_unset: bool
    is_strict: bool

    def mark(self, value: Any, kind: Any, text: bytes | Raw) -> Raw:
        raw = bytes(text)
        if raw[:1] not in b"{[" or not types.has_record(kind):
            return Raw(raw)
        if type(value) is (root := _root_model_in(kind)):
            return self.mark(value.root, types.item_type(root, "root"), raw)
        objects, arrays, _ = _by_json_type(kind)
        if raw[:1] == b"[":
            if len(arrays) == 1 and isinstance(value, (list, tuple, set, frozenset)):
                items = enumerate(zip(value, split_array(raw), strict=True))
                raw = _join([self.mark(v, types.item_type(arrays[0], i), x) for i, (v, x) in items])
        elif types.is_record(type(value)):
            raw = self._mark_record(value, kind, raw)
        elif len(objects) == 1 and isinstance(value, Mapping):
            pairs = zip(value.values(), split_object(raw).items(), strict=True)
            raw = _join({k: self.mark(v, types.item_type(objects[0], k), x) for v, (k, x) in pairs})
        return Raw(raw)

    def _mark_record(self, value: Any, kind: Any, raw: bytes) -> bytes:
        records = _records_in(kind)
        record = next((each for each in records if types.origin_of(each) is type(value)), None)
        if record is None:
            return raw
        fields = split_object(raw)
        for name, key, field_kind in types.fields_of(record).values():
            if key in fields:
                fields[key] = self.mark(getattr(value, name), field_kind, fields[key])
        complete = _join(fields)
        if self.keeps_unset and is_pydantic_model(record):
            self._mark_unset(value, record, fields)
        raw = _join(fields)
        if len(records) == 1:
            return raw
        if self._tolerates_markers(record):
            if _keeps_class(value, kind, raw) and not is_ambiguous(kind, raw):
                return raw
        else:  # The omitted defaults may be all that tells the members apart for an older worker.
            for text in raw, complete:
                if _keeps_class(value, kind, text):
                    return text
        return with_type(value, raw)

    def _tolerates_markers(self, record: Any) -> bool:
        """Returns False if an older worker could reject a marker, or keep it as data."""
        extra = getattr(record, "model_config", {}).get("extra")
        return self.is_strict or extra in (None, "ignore")

    def _mark_unset(self, value: Any, model: Any, fields: dict[str, Raw]) -> None:
        unset = [f for f in types.fields_of(model).values() if f.name not in value.model_fields_set]
        if self._tolerates_markers(model):
            if unset:
                fields[UNSET_FIELDS] = Raw(_join([field.name for field in unset]))
            return
        # The receiver fills in omitted defaults. A Literal stays, because it may be a union's tag.
        for name, key, kind in unset:
            is_default = getattr(value, name) == model.model_fields[name].default
            if is_default and typing.get_origin(kind) is not typing.Literal:
                fields.pop(key, None)


def _keeps_class(value: Any, kind: Any, raw: bytes) -> bool:
    with suppress(ValidationError, ModelError):
        return type(_read(kind, raw)) is type(value)
    return False


def with_type(record: Any, raw: bytes) -> bytes:
    """Adds the name of the record's class to its JSON object."""
    if raw[:1] != b"{" or types.is_root_model(type(record)):
        return raw
    return _join({**split_object(raw), TYPE: _name(type(record))})
