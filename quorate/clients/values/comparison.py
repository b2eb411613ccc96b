"""Finds the first difference between a value and the copy that its receiver will get.

`==` is not enough: it ignores the class of an enum, time zones, and fields with `compare=False`.
Descriptions name types and places but no values, which may be confidential.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from itertools import chain, compress, repeat
from operator import attrgetter, is_
from pathlib import PurePath
from types import NoneType
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import UNSET, Raw, to_builtins

from ..custom_codecs import is_numpy_scalar, is_pydantic_model, to_plain
from ..secret_reference import Secret
from .type_structure import (
    fields_of,
    is_record,
    item_type,
    key_type,
    member_for,
    members_of,
    origin_of,
)

SCALARS: frozenset[type] = frozenset((str, int, float, bool, NoneType))
_STR = frozenset((str,))
_CONTAINERS = frozenset((list, dict))
_JSON_TYPES = SCALARS | _CONTAINERS
_BULK_LEVELS_MAX = 8
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_private_attributes = attrgetter("__pydantic_private__")
_set_fields = attrgetter("__pydantic_fields_set__")


class Difference(NamedTuple):
    """How a value arrives changed. `plain_fix` is the advice if the receiver has no annotation."""

    problem: str
    fix: str
    path: str = ""
    is_readable: bool = True
    plain_fix: str = "Convert it to str, int, float, bool, None, list and dict"


def step_to(key: Any) -> str:
    """Returns the part of a path that leads to an item or field."""
    return f".{key:.40}" if type(key) is str else f"[{key!r:.40}]"


def is_plain(value: Any) -> bool:
    """Returns whether the value has only JSON's own types. It must not contain itself."""
    kind = type(value)
    if kind not in _CONTAINERS:
        return kind in SCALARS or kind is Raw or kind is Secret
    if kind is dict and not _STR.issuperset(map(type, value)):
        return False
    items = value.values() if kind is dict else value
    if SCALARS.issuperset(map(type, items)):
        return True
    return _are_plain_in_bulk(items) or all(map(is_plain, items))


def _are_plain_in_bulk(items: Collection[Any]) -> bool:
    """Checks a whole level of nesting at a time, with loops that run in C. False means unknown.

    `gc.get_referents` returns the items of lists and the values of dicts. It adds the keys of a
    dict unless all are exactly `str`, so the count reveals other keys.
    """
    for _ in range(_BULK_LEVELS_MAX):
        kinds = {*map(type, items)}
        if kinds <= SCALARS:
            return True
        if not kinds <= _JSON_TYPES:
            return False
        containers = items if kinds <= _CONTAINERS else [x for x in items if type(x) in _CONTAINERS]
        items = gc.get_referents(*containers)
        if len(items) != sum(map(len, containers)):
            return False
    return False


def is_identical(sent: Any, got: Any) -> bool:
    """Returns whether the values are equal in every part, and no part was converted. If not, only a
    `Comparison` can tell a loss from a conversion."""
    try:
        return type(sent) is type(got) and _are_identical([sent], [got])
    except Exception:  # Users' `__eq__` methods and attributes may raise anything.
        return False


def _are_identical(sent: list[Any], got: list[Any]) -> bool:
    """Compares two columns, such as one field of many records, with loops that run in C."""
    classes = [*map(type, sent)]
    if classes != [*map(type, got)]:
        return False
    distinct = {*classes}
    if distinct <= SCALARS:
        return sent == got
    if len(distinct) == 1:
        return _are_identical_instances(classes[0], sent, got)
    is_scalar = [*map(SCALARS.__contains__, classes)]
    if [*compress(sent, is_scalar)] != [*compress(got, is_scalar)]:
        return False
    for cls in distinct - SCALARS:
        chosen = [*map(is_, classes, repeat(cls))]
        if not _are_identical_instances(cls, [*compress(sent, chosen)], [*compress(got, chosen)]):
            return False
    return True


def _are_identical_instances(cls: Any, sent: list[Any], got: list[Any]) -> bool:
    if cls in (list, tuple, dict):
        return _are_identical_containers(cls, sent, got)
    if cls in (set, frozenset):
        items = {*map(type, chain(*sent, *got))}  # With two classes, 1 may stand for 1.0.
        return len(items) < 2 and items <= SCALARS and sent == got
    if issubclass(cls, (Mapping, *_COLLECTIONS)):
        return False
    if is_record(cls):
        return _are_identical_records(cls, sent, got)
    return not any(map(_of_scalars, sent, got))


def _are_identical_containers(cls: type, sent: list[Any], got: list[Any]) -> bool:
    if cls is not tuple:
        if _has_repeats(got):
            return False
        if is_plain(sent):
            return sent == got and is_plain(got)
    if [*map(len, sent)] != [*map(len, got)]:
        return False
    if not _are_identical([*chain(*sent)], [*chain(*got)]):
        return False
    return cls is not dict or _are_identical(_values_of(sent), _values_of(got))


def _are_identical_records(cls: Any, sent: list[Any], got: list[Any]) -> bool:
    if _has_repeats(got):
        return False
    names = [*fields_of(cls)]
    if is_pydantic_model(cls):
        if [*map(_set_fields, sent)] != [*map(_set_fields, got)]:
            return False
        if not is_plain([*map(_private_attributes, sent)]):  # It may be a lock or a connection.
            return False
        names += ("__pydantic_extra__", "__pydantic_private__")
    if len(sent) < len(names):  # One long column costs less than many short ones.
        return _are_identical(_attributes(sent, names), _attributes(got, names))
    getters = map(attrgetter, names)
    return all(_are_identical([*map(get, sent)], [*map(get, got)]) for get in getters)


def _has_repeats(values: list[Any]) -> bool:
    """A repeated object may be the parent of its holders, so that the columns grow without end."""
    return len({*map(id, values)}) < len(values)


def _values_of(dicts: list[Any]) -> list[Any]:
    return [*chain(*map(dict.values, dicts))]


def _attributes(records: list[Any], names: list[str]) -> list[Any]:
    return [getattr(record, name) for record in records for name in names]


def _is_data(value: Any) -> bool:
    """Returns False for a lock, a connection or another object that could never be sent."""
    try:
        to_builtins(value, enc_hook=to_plain)
    except (TypeError, ValueError, RecursionError):
        return False
    return True


class Comparison:
    """Compares values. With `checks_unset`, it matters which fields of a model are set.
    Without `checks_untyped`, a part whose annotation is `Any` may arrive as anything."""

    def __init__(self, *, checks_unset: bool, checks_untyped: bool = True) -> None:
        self._checks_unset = checks_unset
        self._checks_untyped = checks_untyped

    def difference(
        self, sent: Any, got: Any, kind: Any, checks_plain: bool = False
    ) -> Difference | None:
        """Returns the first difference. A conversion that the annotation asks for, such as from a
        dict to a dataclass, is none. Plain values are compared only with `checks_plain`."""
        if is_plain(sent) and (
            not checks_plain or type(sent) is Raw or (sent == got and is_plain(got))
        ):
            return None
        if not self._checks_untyped and Any in members_of(kind):
            return None
        member = member_for(kind, got)
        if type(sent) is not type(got) and not _is_conversion(sent, got, kind, member):
            name = type(sent).__name__
            problem = f"is sent as {name} but arrives as {type(got).__name__}"
            is_enum_value = isinstance(sent, Enum) and type(got) is type(sent.value)
            if is_enum_value and _names(kind, type(sent)) and not _names(kind, type(got)):
                return Difference(problem, _ENUM_VALUE_FIX)
            is_named = len(members_of(kind)) > 1 and _names(kind, type(sent))
            return Difference(problem, _OVERLAP_FIX) if is_named else _needs_type(sent, problem)
        if is_record(type(sent)):
            return self._of_records(sent, got, member)
        if isinstance(sent, Mapping):
            return self._of_mappings(sent, got, member, checks_plain)
        if isinstance(sent, _COLLECTIONS) and isinstance(got, _COLLECTIONS):
            return self._of_collections(sent, got, member, checks_plain)
        return _of_scalars(sent, got)

    def _first(
        self, parts: Iterable[tuple[Any, Any, Any]], container: Any, checks_plain: bool
    ) -> Difference | None:
        for key, sent, got in parts:
            if type(sent) in SCALARS and type(got) in SCALARS and sent == got:
                continue
            if found := self.difference(sent, got, item_type(container, key), checks_plain):
                return found._replace(path=step_to(key) + found.path)
        return None

    def _of_records(self, sent: Any, got: Any, member: Any) -> Difference | None:
        cls: Any = type(sent)
        if not self._checks_untyped and getattr(sent, "__pydantic_private__", None):
            # Private attributes have no annotation here, and no JSON either.
            return Comparison(checks_unset=self._checks_unset)._of_records(sent, got, member)
        if not is_record(type(got)):  # The annotation asks for a dict.
            fields = {each.key: getattr(sent, each.name, UNSET) for each in fields_of(cls).values()}
            shared = [key for key in fields if isinstance(got, dict) and key in got]
            return self._first(((key, fields[key], got[key]) for key in shared), member, False)
        parts = [(n, getattr(sent, n, UNSET), getattr(got, n, UNSET)) for n in fields_of(cls)]
        if is_model := is_pydantic_model(cls):
            extra, private = got.model_extra or {}, sent.__pydantic_private__ or {}
            parts += [(n, v, extra.get(n, UNSET)) for n, v in (sent.model_extra or {}).items()]
            parts += [(n, v, getattr(got, n, UNSET)) for n, v in private.items() if _is_data(v)]
        if lost := [name for name, before, after in parts if after is UNSET is not before]:
            return _CHANGED._replace(path=f".{lost[0]}")
        if found := self._first(parts, member if is_record(member) else cls, True):
            return found
        if is_model and self._checks_unset and got.model_fields_set - sent.model_fields_set:
            return Difference(
                "is unset but arrives as set, which changes model_dump(exclude_unset=True)",
                "Set the field explicitly",
                f".{min(got.model_fields_set - sent.model_fields_set)}",
            )
        return None

    def _of_mappings(
        self, sent: Mapping[Any, Any], got: Any, member: Any, checks_plain: bool
    ) -> Difference | None:
        if not isinstance(got, Mapping):  # The annotation asks for a record.
            return None
        if all(type(key) is str and key in got for key in sent):
            return self._first(((key, sent[key], got[key]) for key in sent), member, checks_plain)
        if len(sent) != len(got):
            return Difference("arrives with other keys", "Make the annotation cover all keys")
        for before, after in zip(sent, got, strict=True):
            keys = key_type(member)
            if type(before) not in (Secret, type(after)) and (
                (keys is Any and self._checks_untyped) or _names(keys, type(before))
            ):
                name = type(before).__name__
                return Difference(
                    f"has {name} keys, which arrive as {type(after).__name__}",
                    f"Annotate it as dict[{name}, ...], or use str keys",
                    plain_fix="Use str keys",
                )
        return self._first(
            zip(sent, sent.values(), got.values(), strict=True), member, checks_plain
        )

    def _of_collections(
        self, sent: Any, got: Any, member: Any, checks_plain: bool
    ) -> Difference | None:
        if isinstance(got, (set, frozenset)):
            if not isinstance(sent, (set, frozenset)):
                return None
            if sent != got:
                return Difference("arrives with other items", "Annotate the type of the items")
            equal = {item: item for item in got}
            got = [equal[item] for item in sent]
        if len(sent) != len(got):
            return _CHANGED
        return self._first(zip(range(len(sent)), sent, got, strict=True), member, checks_plain)


_CHANGED = Difference(
    "arrives with another value",
    "Validators and __post_init__ run again at the receiver, on the JSON, so make them idempotent "
    "for that form too. Excluded, private and SecretStr fields are not sent, so pass them "
    "separately",
)
_ENUM_VALUE_FIX = (
    "With use_enum_values=True, pydantic converts only the values that it validates. Set "
    "validate_default=True on the model, or use the member's .value"
)
_OVERLAP_FIX = "Members of its union have the same JSON. Remove one, or wrap each in its own class"
_TO_JSON_TYPE: dict[str, tuple[type, ...]] = {
    "value.value": (Enum,),
    "list(value)": _COLLECTIONS,
    "dict(value.items())": (Mapping,),
    "value.isoformat()": (date, time),
    "str(value)": (Decimal, UUID, PurePath),
}


def _needs_type(sent: Any, problem: str) -> Difference:
    annotate = f"Name {type(sent).__name__} in the type annotation"
    for conversion, classes in _TO_JSON_TYPE.items():
        if isinstance(sent, classes):
            convert = f"Send {conversion} in its place"
            fix = f"{convert}. {annotate} only if the receiver needs that type"
            return Difference(problem, fix, plain_fix=convert)
    if isinstance(sent, str) and type(sent) is not str:  # Its `__str__` may keep the class.
        fix = "Send json.loads(json.dumps(value)) in its place, or do that for the whole argument"
        return Difference(problem, fix)
    return Difference(problem, f"{annotate}, or convert the value before you send it")


def _names(kind: Any, cls: type) -> bool:
    return any(origin_of(each) is cls for each in members_of(kind))


def _is_conversion(sent: Any, got: Any, kind: Any, member: Any) -> bool:
    """Returns whether the annotation asks for the other type with which a value arrives."""
    if is_numpy_scalar(sent):
        return True
    if member is Any or _names(kind, type(sent)):
        return False
    if is_record(type(sent)) and is_record(type(got)):  # Only `Page` may become `Page[int]`.
        return getattr(got, "__pydantic_generic_metadata__", {}).get("origin") is type(sent)
    return True


def _of_scalars(sent: Any, got: Any) -> Difference | None:
    if isinstance(sent, datetime) and isinstance(got, datetime):
        zone = sent.tzinfo
        if zone is not None and zone.utcoffset(None) is None and zone != got.tzinfo:
            return Difference(
                "arrives with a fixed UTC offset instead of its time zone",
                "Send value.astimezone(UTC), and the name of the zone if the receiver needs it",
            )
    is_comparable = isinstance(sent, type(got)) or {type(sent), type(got)} <= SCALARS
    # A Decimal NaN differs from itself.
    is_same = not is_comparable or sent == got or (sent != sent and got != got)  # noqa: PLR0124
    return None if is_same else _CHANGED
