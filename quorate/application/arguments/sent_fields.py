"""Tells the fields that a payload sends from those that get their defaults.

A payload may spell a field by its name or by any alias, but saved arguments have only its
`saved_key`. All JSON here is decoded, and `value` is what binding has made of it.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec import UNSET

from ...clients.values import type_structure as types
from ...clients.values.markers import TYPE, name_of, records_in, root_model_in
from ...clients.values.type_structure import JsonPath


class _Part(NamedTuple):
    """An item or field. `sent` is UNSET if the JSON lacks it, and `value` if it is unknown."""

    key: Any
    kind: Any
    sent: Any
    value: Any
    field: types.Field | None = None


def part_at(sent: Any, path: JsonPath) -> Any:
    """Returns a part of the JSON, or UNSET."""
    try:
        for key in path:
            sent = sent[key]
    except LookupError, TypeError:
        return UNSET
    return sent


def with_saved_keys(kind: Any, sent: Any, value: Any = UNSET) -> Any:
    """Returns a copy of the JSON in which each sent field also has its `saved_key`."""
    if not isinstance(sent, dict | list):
        return sent
    result = sent.copy()
    for part in _parts(kind, sent, value):
        if part.sent is not UNSET:
            result[part.key] = with_saved_keys(part.kind, part.sent, part.value)
    return result


def fill_in(kind: Any, sent: Any, value: Any, saved: dict[JsonPath, Any], path: JsonPath) -> None:
    """Puts the `saved` values of omitted fields into the JSON, as a caller would send them."""
    for part in _parts(kind, sent, value):
        place = (*path, part.key)
        if part.field is not None and part.sent is UNSET and place in saved:
            sent[part.field.key] = saved[place]
        else:
            fill_in(part.kind, part.sent, part.value, saved, place)


def _parts(kind: Any, sent: Any, value: Any) -> Iterator[_Part]:
    if not isinstance(sent, dict | list):
        return
    root = type(value) if types.is_root_model(type(value)) else root_model_in(kind)
    if root is not None:
        yield from _parts(types.item_type(root, "root"), sent, getattr(value, "root", UNSET))
    elif isinstance(sent, dict) and (record := _record_of(kind, sent, value)):
        for field in types.fields_of(record).values():
            bound = getattr(value, field.name, UNSET)
            yield _Part(field.saved_key, field.kind, _sent_part(field, sent), bound, field)
    else:
        container = types.member_for(kind, sent)
        for key, item in sent.items() if isinstance(sent, dict) else enumerate(sent):
            if isinstance(item, dict | list):
                bound = part_at(value, (key,)) if type(value) in (list, tuple, dict) else UNSET
                yield _Part(key, types.item_type(container, key), item, bound)


def _record_of(kind: Any, sent: dict[str, Any], value: Any) -> Any:
    """Returns the class of a JSON object, or None if the object is a mapping."""
    if value is not UNSET:
        return type(value) if types.is_record(type(value)) else None

    def fit(record: Any) -> tuple[bool, int]:
        fields = types.fields_of(record).values()
        count = sum(_sent_part(field, sent) is not UNSET for field in fields)
        return name_of(record) == sent.get(TYPE), count

    return max(records_in(kind), key=fit, default=None)


def _sent_part(field: types.Field, sent: dict[str, Any]) -> Any:
    for spelling in field.spellings:
        part = part_at(sent, (spelling,) if isinstance(spelling, str) else spelling)
        if part is not UNSET:
            return part
    return UNSET
