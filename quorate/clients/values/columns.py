"""Turns similar containers into columns, such as one field of all rows, so that loops run in C."""

from itertools import chain
from typing import Any

ROWS_MIN = 4  # Fewer values are handled faster one by one.
_STR = frozenset((str,))

Column = list[Any]


def columns_of(rows: Column) -> dict[Any, Column]:
    """Returns the items of the rows by key or position.

    Returns {} unless the rows are dicts with the same `str` keys in the same order, or all lists
    or all tuples of one length. They must also outnumber their columns."""
    cls = type(rows[0])
    if len(rows) < ROWS_MIN or cls not in (dict, list, tuple) or len({*map(type, rows)}) > 1:
        return {}
    width = len(rows[0])
    if len(rows) <= width or len({*map(len, rows)}) > 1:
        return {}
    keys: list[Any] = [*range(width)]
    if cls is dict:
        keys = [*rows[0]]
        all_keys = [*chain.from_iterable(rows)]
        if not _STR.issuperset(map(type, all_keys)) or all_keys != keys * len(rows):
            return {}
    items = [*chain.from_iterable(map(dict.values, rows) if cls is dict else rows)]
    return {key: items[position::width] for position, key in enumerate(keys)}
