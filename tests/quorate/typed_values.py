"""Random nested values whose types JSON does not show, for the tests of stored types."""

from dataclasses import dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from enum import Enum, StrEnum
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from hypothesis import strategies as st
from pydantic import BaseModel

PARIS = datetime(2030, 10, 27, 2, 30, tzinfo=ZoneInfo("Europe/Paris"), fold=1)


class Colour(Enum):
    RED = "red"


class Status(StrEnum):
    PAID = "paid"


class Pair(NamedTuple):
    left: Any
    right: Any


@dataclass(frozen=True)
class Box:
    content: Any
    at: datetime = PARIS


class Model(BaseModel):
    at: datetime
    price: Decimal = Decimal(1)


_ZONES = st.sampled_from([None, UTC, *map(ZoneInfo, ["Europe/Paris", "Australia/Lord_Howe"])])
_TIMES = st.datetimes(datetime(1920, 1, 1), datetime(2200, 1, 1), timezones=_ZONES)
_KEYS = st.integers(-(2**63), 2**63) | st.uuids() | st.dates()
_WORDS = st.sampled_from(["a", "b", "types", "value", "Decimal"])
_LEAVES = st.one_of(
    _KEYS,
    _TIMES,
    _WORDS,
    st.text(max_size=5),
    st.none(),
    st.booleans(),
    st.times(),
    st.timedeltas(),
    st.binary(max_size=5),
    st.decimals(allow_nan=False),
    st.just(Path("a/b")),
    st.floats(allow_nan=False, allow_infinity=False),
)


def _nested(parts: Any) -> Any:
    items = st.lists(parts, max_size=3)
    sets = st.sets(_LEAVES, max_size=3) | st.frozensets(st.tuples(_KEYS, _LEAVES), max_size=3)
    dicts = st.dictionaries(_KEYS | _WORDS, parts, max_size=3)
    return items | items.map(tuple) | sets | dicts | st.dictionaries(_WORDS, parts, max_size=3)


def _with_classes(parts: Any) -> Any:
    classes = st.builds(Box, parts) | st.builds(Pair, parts, parts) | st.builds(Model, at=_TIMES)
    return _nested(parts) | classes | st.just({Colour.RED: Status.PAID})


STANDARD = st.recursive(_LEAVES, _nested, max_leaves=8)
WITH_CLASSES = st.recursive(_LEAVES, _with_classes, max_leaves=8)


def exact(value: Any) -> Any:
    """Describes a value with all its types and zones, independently of the codec."""
    if isinstance(value, BaseModel | Box):
        return type(value), exact(vars(value)), getattr(value, "model_fields_set", None)
    if isinstance(value, dict):
        return dict, [(exact(key), exact(item)) for key, item in value.items()]
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, map(exact, value)))
    if isinstance(value, list | tuple):
        return type(value), [*map(exact, value)]
    if isinstance(value, datetime):
        return datetime, value.isoformat(), str(value.tzinfo)
    return type(value), value.replace(fold=0) if isinstance(value, time) else value
