"""Finds a difference between a value and the copy that its receiver will get.

`==` is not enough: it ignores the class of an enum, time zones, and fields with `compare=False`.
Descriptions name types and places but no values, which may be confidential.
"""

import gc
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import chain, islice
from operator import attrgetter, ne, sub
from pathlib import PurePath
from types import NoneType
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import UNSET, Raw, UnsetType, to_builtins

from ..custom_codecs import is_numpy_scalar, is_pydantic_model, to_plain
from ..secret_reference import Secret
from .columns import ROWS_MIN, Column, columns_of
from .type_structure import (
    class_to_annotate,
    common_item_type,
    excluded_fields,
    fields_of,
    generic_model_of,
    has_input_rule,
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
_PLAIN_TYPES = _JSON_TYPES | {Raw, Secret}
_EXACT_LEAVES = frozenset((Decimal, UUID, date, bytes))  # For these, `==` misses nothing.
_BULK_LEVELS_MAX = 8
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_SETS = (set, frozenset)
_DICT_SUBCLASSES = (defaultdict, Counter, OrderedDict)
_private_attributes = attrgetter("__pydantic_private__")
_extra_fields = attrgetter("__pydantic_extra__")
set_fields_of = attrgetter("__pydantic_fields_set__")


class Difference(NamedTuple):
    """How a value arrives changed. `plain_fix` is the advice if the receiver has no annotation."""

    problem: str
    fix: str
    path: str = ""
    is_readable: bool = True
    plain_fix: str = "Convert it to str, int, float, bool, None, list and dict"

    @property
    def is_about_unset(self) -> bool:
        return self.problem == _SET.problem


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


def _is_data(value: Any) -> bool:
    """Returns False for a lock, a connection or another object that could never be sent."""
    try:
        to_builtins(value, enc_hook=to_plain)
    except TypeError, ValueError, RecursionError:
        return False
    return True


class _Found(NamedTuple):
    """A difference, and the position in its column."""

    row: int
    difference: Difference

    def at(self, row: int, key: Any) -> _Found:
        """Returns the same difference, as seen from the container that has the value at `key`."""
        return _Found(row, self.difference._replace(path=step_to(key) + self.difference.path))


class Comparison:
    """Compares a column at a time, such as one field of all records, so that the loops run in C.

    A *column* is a list of values with one annotation. `sent[n]` has arrived as `got[n]`.

    Attributes:
        checks_unset: It matters which fields of a pydantic model are set.
        checks_untyped: If False, a part whose annotation is `Any` may arrive as anything.
        allows_conversion: If False, a part may not arrive as another type that its annotation
            asks for.
        takes_enum_values: A member of a StrEnum or IntEnum may arrive as its value, if its
            annotation is `Any`.
        takes_dicts: A `defaultdict`, `Counter` or `OrderedDict` may arrive as a dict.
        has_conversion: A part may have arrived as another type. If False after a comparison that
            found no difference, the values are the same in every part.
    """

    def __init__(
        self,
        *,
        checks_unset: bool = True,
        checks_untyped: bool = True,
        allows_conversion: bool = True,
        takes_enum_values: bool = False,
        takes_dicts: bool = False,
    ) -> None:
        self.takes_enum_values = takes_enum_values
        self.takes_dicts = takes_dicts
        self.checks_unset = checks_unset
        self.checks_untyped = checks_untyped
        self.allows_conversion = allows_conversion
        self.has_conversion = False

    def difference(
        self, sent: Any, got: Any, kind: Any, checks_plain: bool = False
    ) -> Difference | None:
        """Returns a difference. A conversion that the annotation asks for, such as from a dict to
        a dataclass, is none. Plain values are compared only with `checks_plain`."""
        found = self._of_column([sent], [got], kind, checks_plain)
        return found and found.difference

    def _of_column(self, sent: Column, got: Column, kind: Any, checks_plain: bool) -> _Found | None:
        cls: Any = type(sent[0]) if sent else NoneType
        is_all_plain = (cls in _JSON_TYPES or cls in (Raw, Secret)) and is_plain(sent)
        if is_all_plain and is_plain(got) and sent == got:
            return None
        is_untyped = not self.checks_untyped and Any in members_of(kind)
        if is_untyped or (is_all_plain and not checks_plain):
            self.has_conversion = True
            return None
        if len(sent) > 1 and (groups := _groups_of(sent, got, checks_plain)):
            return self._of_groups(groups, sent, got, lambda _: kind, checks_plain)
        if cls is Raw:
            self.has_conversion = True
            return None
        member = member_for(kind, got[0])
        if cls is not type(got[0]):
            self.has_conversion = True
            if member is Any and self._is_enum_value(sent[0], got[0]):
                return _first(map(_of_scalars, sent, got))
            if self.takes_dicts and cls in _DICT_SUBCLASSES and type(got[0]) is dict:
                return self._of_mappings(sent, got, member, checks_plain)
            if not (self.allows_conversion and _is_conversion(sent[0], got[0], kind, member)):
                return self._of_other_class(sent, got, kind, member)
        if is_record(cls):
            return self._of_records(sent, got, member)
        if issubclass(cls, _COLLECTIONS) and isinstance(got[0], _COLLECTIONS):
            return self._of_collections(sent, got, member, checks_plain)
        if issubclass(cls, Mapping):
            return self._of_mappings(sent, got, member, checks_plain)
        if cls in _EXACT_LEAVES and cls is type(got[0]) and sent == got:
            return None
        return _first(map(_of_scalars, sent, got))

    def _is_enum_value(self, sent: Any, got: Any) -> bool:
        return self.takes_enum_values and isinstance(sent, Enum) and sent == got

    def _of_other_class(self, sent: Column, got: Column, kind: Any, member: Any) -> _Found | None:
        """`Page[T]` and `Page[int]` count as one class if no field is converted."""
        cls = type(sent[0])
        if generic_model_of(cls) is not generic_model_of(type(got[0])) or _names(kind, cls):
            return _Found(0, _other_type(sent[0], got[0], kind))
        exact = Comparison(
            checks_unset=self.checks_unset,
            checks_untyped=self.checks_untyped,
            allows_conversion=False,
        )
        return exact._of_records(sent, got, member if is_record(member) else type(got[0]))

    def _of_groups(
        self,
        groups: Iterable[Any],
        sent: Column,
        got: Column,
        kind_of: Callable[[Any], Any],
        checks_plain: bool,
    ) -> _Found | None:
        """Divides the values into one column for each group. `groups` has an entry for each."""
        rows_by_group = defaultdict(list)
        for row, (group, before, after) in enumerate(zip(groups, sent, got, strict=True)):
            if not (type(before) in SCALARS and type(after) in SCALARS and before == after):
                rows_by_group[group].append(row)
        for group, rows in rows_by_group.items():
            columns = [sent[row] for row in rows], [got[row] for row in rows]
            if found := self._of_column(*columns, kind_of(group), checks_plain):
                return found._replace(row=rows[found.row])
        return None

    def _of_items(
        self,
        keys: Iterable[Iterable[Any]],
        sent: Iterable[Iterable[Any]],
        got: Iterable[Iterable[Any]],
        container: Any,
        checks_plain: bool,
    ) -> _Found | None:
        """Compares the items of containers. The first three arguments have an entry for each
        container, which lists its keys or its items."""
        columns = [*chain.from_iterable(sent)], [*chain.from_iterable(got)]
        if (kind := common_item_type(container)) is not None:
            found = self._of_column(*columns, kind, checks_plain)
        else:
            keys = [*keys]
            kind_of = partial(item_type, container)
            found = self._of_groups(chain.from_iterable(keys), *columns, kind_of, checks_plain)
        if found is None:
            return None
        places = ((row, key) for row, own_keys in enumerate(keys) for key in own_keys)
        return found.at(*next(islice(places, found.row, None)))

    def _of_records(self, sent: Column, got: Column, member: Any) -> _Found | None:
        cls: Any = type(sent[0])
        is_model = is_pydantic_model(cls)
        has_private = is_model and any(map(_private_attributes, sent))
        if has_private and not self.checks_untyped:  # They have no annotation here, and no JSON.
            self.has_conversion = True
            typed = Comparison(
                checks_unset=self.checks_unset, allows_conversion=self.allows_conversion
            )
            return typed._of_records(sent, got, member)
        if type(got[0]) is not cls and not is_record(type(got[0])):
            return self._of_records_as_dicts(sent, got, member)
        if is_model and self.checks_unset and (found := _newly_set(sent, got)):
            return found
        record = member if member is cls or is_record(member) else cls
        are_same = is_model and type(got[0]) is cls and _have_same_plain_fields(sent, got)
        names = () if are_same else fields_of(cls)
        sent_fields = _field_values(sent, names)
        got_fields = _field_values(got, names)
        width = len(names)
        for position, name in enumerate(names):
            before = sent_fields[position::width]
            after = got_fields[position::width]
            if SCALARS.issuperset(map(type, before + after)) and before == after:
                continue
            compare = self._of_excluded if name in excluded_fields(cls) else self._of_field
            if found := compare(name, before, after, record):
                return found
        if has_private or (is_model and any(map(_extra_fields, sent))):
            return self._of_undeclared(sent, got, record)
        return None

    def _of_field(self, name: str, sent: Column, got: Column, record: Any) -> _Found | None:
        if UnsetType in map(type, got):
            pairs = zip(sent, got, strict=True)
            if found := _first(_CHANGED if new is UNSET is not old else None for old, new in pairs):
                return found.at(found.row, name)
        found = self._of_column(sent, got, item_type(record, name), True)
        return found and found.at(found.row, name)

    def _of_excluded(self, name: str, sent: Column, got: Column, record: Any) -> _Found | None:
        """The field is not sent, so another type is its default and never a conversion. Like a
        private attribute, it has no JSON that could stand for data without a type."""
        exact = Comparison(
            checks_unset=self.checks_unset,
            checks_untyped=self.checks_untyped or _is_data(sent),
            allows_conversion=False,
        )
        found = exact._of_field(name, sent, got, record)
        self.has_conversion |= exact.has_conversion
        return found and _Found(found.row, _CHANGED).at(found.row, name)

    def _of_undeclared(self, sent: Column, got: Column, record: Any) -> _Found | None:
        """Compares the extra fields and private attributes of pydantic models."""
        for row, (before, after) in enumerate(zip(sent, got, strict=True)):
            extra = after.model_extra or {}
            private = before.__pydantic_private__ or {}
            parts = [(n, v, extra.get(n, UNSET)) for n, v in (before.model_extra or {}).items()]
            parts += [(n, v, getattr(after, n, UNSET)) for n, v in private.items() if _is_data(v)]
            for name, old, new in parts:
                if found := self._of_field(name, [old], [new], record):
                    return found._replace(row=row)
        return None

    def _of_records_as_dicts(self, sent: Column, got: Column, member: Any) -> _Found | None:
        if not isinstance(got[0], dict):
            return None
        cls: Any = type(sent[0])
        declared = fields_of(cls).values()
        shared = [
            {each.key: getattr(record, each.name, UNSET) for each in declared if each.key in fields}
            for record, fields in zip(sent, got, strict=True)
        ]
        return self._of_mappings(shared, got, member, False)

    def _of_mappings(
        self, sent: Column, got: Column, member: Any, checks_plain: bool
    ) -> _Found | None:
        if not isinstance(got[0], Mapping):  # The annotation asks for a record.
            return None
        self.has_conversion |= type(sent[0]) is not dict
        sent_table = columns_of(sent)
        if sent_table and (got_table := columns_of(got)).keys() == sent_table.keys():
            return self._of_table(sent_table, got_table, member, checks_plain)
        sent_values: list[Iterable[Any]] = []
        got_values: list[Iterable[Any]] = []
        for row, (before, after) in enumerate(zip(sent, got, strict=True)):
            if _STR.issuperset(map(type, before)) and all(map(after.__contains__, before)):
                sent_values.append(map(before.__getitem__, before))
                got_values.append(map(after.__getitem__, before))
            elif difference := self._of_keys(before, after, key_type(member)):
                return _Found(row, difference)
            else:
                sent_values.append(before.values())
                got_values.append(after.values())
        return self._of_items(sent, sent_values, got_values, member, checks_plain)

    def _of_keys(
        self, sent: Mapping[Any, Any], got: Mapping[Any, Any], kind: Any
    ) -> Difference | None:
        if len(sent) != len(got):
            return Difference("arrives with other keys", "Make the annotation cover all keys")
        for before, after in zip(sent, got, strict=True):
            self.has_conversion |= type(before) is not type(after) or before != after
            if kind is Any and self._is_enum_value(before, after):
                continue
            if type(before) not in (Secret, type(after)) and (
                (kind is Any and self.checks_untyped) or _names(kind, type(before))
            ):
                name = type(before).__name__
                return Difference(
                    f"has {name} keys, which arrive as {type(after).__name__}",
                    f"Annotate it as dict[{name}, ...], or use str keys",
                    plain_fix="Use str keys",
                )
        return None

    def _of_collections(
        self, sent: Column, got: Column, member: Any, checks_plain: bool
    ) -> _Found | None:
        if isinstance(got[0], _SETS):
            if not isinstance(sent[0], _SETS):
                return None
            if found := _first_unequal(sent, got, _OTHER_ITEMS):
                return found
            got = [*map(_in_order_of, sent, got)]
        lengths = [*map(len, sent)]
        if found := _first_unequal(lengths, [*map(len, got)], _CHANGED):
            return found
        if (sent_table := columns_of(sent)) and (got_table := columns_of(got)):
            return self._of_table(sent_table, got_table, member, checks_plain)
        return self._of_items(map(range, lengths), sent, got, member, checks_plain)

    def _of_table(
        self, sent: dict[Any, Column], got: dict[Any, Column], container: Any, checks_plain: bool
    ) -> _Found | None:
        """Compares containers that all have the same keys or the same length."""
        for key, column in sent.items():
            if found := self._of_column(column, got[key], item_type(container, key), checks_plain):
                return found.at(found.row, key)
        return None


def _have_same_plain_fields(sent: Column, got: Column) -> bool:
    """Compares pydantic models by their `__dict__`, because their attributes are slow to read.
    False means unknown."""
    if len(sent) < ROWS_MIN:
        return False
    before = [*map(vars, sent)]
    after = [*map(vars, got)]
    return _are_plain_in_bulk(before) and _are_plain_in_bulk(after) and before == after


def _field_values(records: Column, names: Collection[str]) -> Column:
    """Returns the fields of each record in turn, with UNSET for those that a record lacks."""
    if len(records) > 1 and len(names) > 1:  # For one name, `attrgetter` returns no tuple.
        with suppress(AttributeError):  # A field is missing.
            return [*chain.from_iterable(map(attrgetter(*names), records))]
    return [getattr(each, name, UNSET) for each in records for name in names]


def _groups_of(sent: Column, got: Column, checks_plain: bool) -> Iterable[Any] | None:
    """Returns a group for each value, or None if all values can be compared in the same way."""
    if len({*map(type, sent)}) > 1 or len({*map(type, got)}) > 1:
        return zip(map(type, sent), map(type, got), strict=True)
    if not checks_plain and type(sent[0]) in _CONTAINERS and _has_plain(sent):
        return map(is_plain, sent)
    cls: Any = type(got[0])
    is_mutable = cls in (list, deque) or is_record(cls) or issubclass(cls, Mapping)
    if is_mutable and len({*map(id, got)}) < len(got):
        # A repeated object may be the parent of its holders, and the columns would grow for ever.
        return range(len(got))
    return None


def _has_plain(containers: Column) -> bool:
    """Returns whether any of them is plain. One column without JSON's own types rules that out."""
    for column in columns_of(containers).values():
        if _PLAIN_TYPES.isdisjoint(map(type, column)):
            return False
    return any(map(is_plain, containers))


def _first(differences: Iterable[Difference | None]) -> _Found | None:
    for row, difference in enumerate(differences):
        if difference:
            return _Found(row, difference)
    return None


def _first_unequal(sent: Column, got: Column, difference: Difference) -> _Found | None:
    return None if sent == got else _Found([*map(ne, sent, got)].index(True), difference)


def _in_order_of(sent: Iterable[Any], got: Iterable[Any]) -> list[Any]:
    """Returns the items of the set `got`, in the order of the equal items of `sent`."""
    equal = {item: item for item in got}
    return [equal[item] for item in sent]


def _newly_set(sent: Column, got: Column) -> _Found | None:
    before = [*map(set_fields_of, sent)]
    after = [*map(set_fields_of, got)]
    if before == after:
        return None
    for row, names in enumerate(map(sub, after, before)):
        if names and (changed := names - _extra_names(sent[row])):
            return _Found(row, _SET._replace(path=f".{min(changed)}"))
    return None


def _extra_names(model: Any) -> set[str]:
    """`model_dump(exclude_unset=True)` has the extra fields whether or not they count as set."""
    cls: Any = type(model)
    return {*(model.model_extra or ())} - fields_of(cls).keys()


def _other_type(sent: Any, got: Any, kind: Any) -> Difference:
    problem = f"is sent as {type(sent).__name__} but arrives as {type(got).__name__}"
    if type(got).__name__ == "ValidatorIterator":
        return Difference(problem, _ITERABLE_FIX)
    is_enum_value = isinstance(sent, Enum) and type(got) is type(sent.value)
    if is_enum_value and _names(kind, type(sent)) and not _names(kind, type(got)):
        return Difference(problem, _ENUM_VALUE_FIX)
    is_named = len(members_of(kind)) > 1 and _names(kind, type(sent))
    return Difference(problem, _OVERLAP_FIX) if is_named else _needs_type(sent, problem)


_OTHER_ITEMS = Difference("arrives with other items", "Annotate the type of the items")
_SET = Difference(
    "is unset but arrives as set, which changes model_dump(exclude_unset=True)",
    "Set the field explicitly",
)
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
_ITERABLE_FIX = (
    "pydantic reads an `Iterable` as an iterator that works only once. Annotate a list instead, "
    "such as `list[dict[str, Any]]` for the messages of a provider's SDK"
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
    annotate = f"Name {class_to_annotate(sent).__name__} in the type annotation"
    for conversion, classes in _TO_JSON_TYPE.items():
        if isinstance(sent, classes):
            fix = f"{annotate}, or send {conversion} in its place"
            return Difference(problem, fix, plain_fix=f"Send {conversion} in its place")
    if isinstance(sent, str) and type(sent) is not str:  # Its `__str__` may keep the class.
        fix = "Send json.loads(json.dumps(value)) in its place, or do that for the whole argument"
        return Difference(problem, fix)
    return Difference(problem, f"{annotate}, or convert the value before you send it")


def _names(kind: Any, cls: type) -> bool:
    return any(origin_of(each) is cls for each in members_of(kind))


def _is_conversion(sent: Any, got: Any, kind: Any, member: Any) -> bool:
    """Returns whether the annotation asks for the other type with which a value arrives."""
    if got is None and not has_input_rule(kind) and _json_of(sent) is not None:
        return False
    if is_numpy_scalar(sent):
        return True
    if member is Any or _names(kind, type(sent)):
        return False
    if is_record(type(sent)) and is_record(type(got)):  # Only `Page` may become `Page[int]`.
        return generic_model_of(type(got)) is type(sent)
    if is_record(type(sent)) and not isinstance(got, Mapping):
        return has_input_rule(kind) or type(_json_of(sent)) is not dict  # such as a RootModel
    return True


def _json_of(value: Any) -> Any:
    """Returns what the value's own serializer writes, or the value if it could never be sent."""
    return to_builtins(value, enc_hook=to_plain) if _is_data(value) else value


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
