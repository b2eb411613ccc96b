"""The form of a payload that a cache key covers. It is the same in every process."""

from collections import deque
from collections.abc import Mapping
from datetime import datetime
from typing import Any

import msgspec

from .values.comparison import is_plain
from .values.type_structure import fields_of, is_record

_encode = msgspec.json.Encoder(order="sorted").encode


def canonical_payload(value: Any, text: bytes, *, has_types: bool) -> bytes:
    """Returns `text`, the JSON of `value`, with sorted keys and sets. If the job `has_types`, every
    part also names its type. Raises what msgspec raises for invalid JSON."""
    canonical = _encode(_canonical(value, msgspec.json.decode(text), has_types))
    return b"types:" + canonical if has_types else canonical


def _canonical(value: Any, data: Any, has_types: bool) -> Any:
    if is_plain(value):
        return ["", data] if has_types else data
    if isinstance(data, list):
        data = _canonical_items(value, data, has_types)
    elif isinstance(data, dict):
        data = _canonical_fields(value, data, has_types)
    return [_type_name(value), data] if has_types else data


def _canonical_items(value: Any, data: list[Any], has_types: bool) -> list[Any]:
    is_collection = isinstance(value, list | tuple | set | frozenset | deque)
    if not is_collection or len(value) != len(data):  # A serializer has written something else.
        return data
    items = [_canonical(item, part, has_types) for item, part in zip(value, data, strict=True)]
    return sorted(items, key=_encode) if isinstance(value, set | frozenset) else items


def _canonical_fields(value: Any, data: dict[str, Any], has_types: bool) -> dict[str, Any]:
    cls: Any = type(value)
    if is_record(cls):
        values = {each.key: getattr(value, name, None) for name, each in fields_of(cls).items()}
        return {key: _canonical(values.get(key), part, has_types) for key, part in data.items()}
    if not isinstance(value, Mapping) or len(value) != len(data):
        return data
    fields = {}
    for (key, item), (text, part) in zip(value.items(), data.items(), strict=True):
        name = f"{_type_name(key)}:{text}" if has_types else text
        fields[name] = _canonical(item, part, has_types)
    return fields


def _type_name(value: Any) -> str:
    return f"datetime {value.tzinfo}" if isinstance(value, datetime) else type(value).__name__
