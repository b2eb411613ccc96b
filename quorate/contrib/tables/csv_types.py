"""Chooses the type of each CSV column. A column stays text unless every value has the same type.

Values that a number would change stay text: 01234, the code 12E3, or the versions 1.1 and 1.10.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from .column_types import FLOAT_DIGITS, NUMBERS
from .database_connection import Store, literal, quoted

SAMPLE_ROWS = 10_000
# Returns the name of the kind that the target has for a column, "csv" if the target is a CSV file,
# or "" if the file has to decide.
WantedKind = Callable[[str], str]

_INTEGER = "(0|[1-9][0-9]*)"
NUMBER = {
    ".": rf"-?({_INTEGER}(\.[0-9]+)?|[0-9](\.[0-9]+[eE][+-]?|[eE][+-])[0-9]{{1,3}})",
    ",": rf"-?({_INTEGER}|[1-9][0-9]{{0,2}}(\.[0-9]{{3}})+)(,[0-9]+)?",
}
DAY, TIME = "[0-9]{4}-[0-9]{2}-[0-9]{2}", r"[ T][0-9]{2}:[0-9]{2}(:[0-9]{2}(\.[0-9]{1,6})?)?"
_ZONE = "(Z|[+-][0-9]{2}(:?[0-9]{2})?)"
_GROUPED = r"-?[1-9][0-9]{0,2}\.[0-9]{3}"


class AmbiguousNumber(Exception):
    """The arguments are a column, and a value in it that may be a thousand times greater."""


class _Cast(NamedTuple):
    """An expression, and the aggregate condition under which it changes no value."""

    value: str
    condition: str


def expressions(
    store: Store, raw: str, names: Sequence[str], decimal: str, wanted: WantedKind
) -> list[str]:
    """Return the expression that reads each column of the relation `raw`, which has only text."""
    # A CSV target needs no types either, unless decimal commas have to become points.
    as_written = ("text", "csv") if decimal == "." else ("text",)
    casts = [
        None if wanted(name) in as_written else _candidate(store, raw, name, decimal)
        for name in names
    ]
    # This scan also makes DuckDB check the whole file before the first row is loaded.
    asked = ", ".join(
        cast.condition if cast else f"count({quoted(name)}) < 0"
        for name, cast in zip(names, casts, strict=True)
    )
    (found,) = store.ask(f"SELECT {asked} FROM {raw}")
    result = []
    for name, cast, fits in zip(names, casts, found, strict=True):
        column, value = f"trim({quoted(name)})", quoted(name)
        if cast and fits:
            value = f"CASE WHEN {column} <> '' THEN {cast.value} END"
        elif decimal == "," and wanted(name) in NUMBERS:
            is_number = _matches(column, NUMBER[","])
            value = f"CASE WHEN {is_number} THEN {_with_point(column)} ELSE {value} END"
        result.append(f"{value} AS {quoted(name)}")
    return result


def check_thousands(store: Store, raw: str, names: Sequence[str], wanted: WantedKind) -> None:
    """Raise AmbiguousNumber for a column of numbers in which every point could group thousands."""
    names = [name for name in names if wanted(name) in ("", *NUMBERS)]
    asked = []
    for name in names:
        column = f"trim({quoted(name)})"
        fits = f"{column} = '' OR {_matches(column, NUMBER[','])}"
        if wanted(name):  # Values that are no numbers at all will be rejected one by one.
            fits += f" OR NOT {_matches(column, NUMBER['.'])}"
        example = f"first({column}) FILTER ({_matches(column, _GROUPED)})"
        asked.append(f"CASE WHEN bool_and({fits}) THEN {example} END")
    found = store.ask(f"SELECT {', '.join(asked)} FROM {raw}")[0] if asked else ()
    for name, value in zip(names, found, strict=True):
        if value:
            raise AmbiguousNumber(name, value)


def _candidate(store: Store, raw: str, name: str, decimal: str) -> _Cast | None:
    """Return the first cast that fits the first rows, or None for text."""
    column = f"trim({quoted(name)})"
    number = _with_point(column) if decimal == "," else column
    # A float holds 15 digits, and any longer number that is the shortest form of a float.
    digits = f"length(ltrim(replace({number}, '.', ''), '-0'))"
    is_exact = (
        f" AND ({digits} <= {FLOAT_DIGITS} AND NOT regexp_matches({number}, '[eE].?[0-9]{{3}}') "
        f"OR TRY_CAST({number} AS DOUBLE)::VARCHAR = {number})"
    )
    casts = []
    for pattern, value, kind, more in (
        ("0|-?[1-9][0-9]{0,18}", column, "BIGINT", ""),
        (NUMBER[decimal], number, "DOUBLE", is_exact),
        ("(?i:true|false)", column, "BOOLEAN", ""),
        (DAY, column, "DATE", ""),
        (DAY + TIME, column, "TIMESTAMP", ""),
        (DAY + TIME + _ZONE, column, "TIMESTAMPTZ", ""),
    ):
        fits = f"{_matches(column, pattern)} AND TRY_CAST({value} AS {kind}) IS NOT NULL{more}"
        condition = f"bool_and({fits}) FILTER ({column} <> '')"
        if kind == "DOUBLE" and decimal == ".":
            condition += f" AND {_zeros_are_padding(column)}"
        casts.append(_Cast(f"CAST({value} AS {kind})", condition))
    first = f"(SELECT {quoted(name)} FROM {raw} LIMIT {SAMPLE_ROWS})"
    (found,) = store.ask(f"SELECT {', '.join(cast.condition for cast in casts)} FROM {first}")
    return next((cast for cast, fits in zip(casts, found, strict=True) if fits), None)


def _zeros_are_padding(column: str) -> str:
    """Return an SQL condition for whether the column's trailing zeros are padding. A trailing zero
    is padding in 4.0, or if all fractions are equally long, as prices are.

    Otherwise it may carry meaning, as in the versions 1.1 and 1.10."""
    places = f"nullif(length(split_part({column}, '.', 2)), 0)"
    has_zero = f"{places} > 1 AND ends_with({column}, '0') AND NOT contains(lower({column}), 'e')"
    return f"(min({places}) = max({places}) OR bool_or({has_zero}) IS NOT TRUE)"


def _with_point(column: str) -> str:
    return f"replace(replace({column}, '.', ''), ',', '.')"


def _matches(column: str, pattern: str) -> str:
    return f"regexp_full_match({column}, {literal(pattern)})"
