"""Reads a dict from any position, without touching the items before it.

Python's iterators always start at the beginning, and change the reference count of each item that
they pass. On a dict of a million rows, that blocks the event loop, and after a fork it copies every
page that holds a row. `PyDict_Next` of the stable C API takes a position instead.
"""

import ctypes
from array import array
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

PAGE_BYTES, NUMBER_BITS = 1 << 16, 40

_next = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.py_object, *[ctypes.c_void_p] * 3)(
    ("PyDict_Next", ctypes.pythonapi)
)


class DictCursor:
    """A position in a dict, in insertion order. No other thread may change the dict."""

    def __init__(self, position: int = 0) -> None:
        self._position = ctypes.c_ssize_t(position)

    @property
    def position(self) -> int:
        return self._position.value

    def items(self, rows: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the items from the position on, and advance it."""
        key: Any = ctypes.py_object()
        value: Any = ctypes.py_object()
        arguments = rows, *map(ctypes.addressof, (self._position, key, value))
        while _next(*arguments):
            yield key.value, value.value


class ValuePositions(dict[int, int]):
    """Maps the `id` of each value of a dict to its number in the dict's order. Building it touches
    no value and takes 8 bytes for each. As a dict, it holds only those that were looked up."""

    def __init__(self, rows: dict[Any, Any]) -> None:
        # By page: the offset in the page, and then the number.
        self._pages = defaultdict[int, "array[int]"](lambda: array("Q"))
        position, key, value = ctypes.c_ssize_t(), ctypes.c_size_t(), ctypes.c_size_t()
        arguments = rows, *map(ctypes.addressof, (position, key, value))
        for number in range(len(rows)):
            _next(*arguments)
            page, offset = divmod(value.value, PAGE_BYTES)
            insort(self._pages[page], offset << NUMBER_BITS | number)

    def __missing__(self, identity: int) -> int:
        page, offset = divmod(identity, PAGE_BYTES)
        entries, first = self._pages[page], offset << NUMBER_BITS
        number = self[identity] = entries[bisect_left(entries, first)] - first
        assert number < 1 << NUMBER_BITS, "the object is no value of the dict"
        return number


def positions_of(rows: dict[Any, Any]) -> range:
    """Return the positions from the first item to the last. Deleted items leave gaps there."""

    def is_past_end(position: int) -> bool:
        return next(DictCursor(position).items(rows), None) is None

    cursor = DictCursor()
    if next(cursor.items(rows), None) is None:
        return range(0)
    first = cursor.position - 1
    bound = dict.__sizeof__(rows) // 16  # An entry takes at least 16 bytes.
    return range(first, bisect_left(range(bound), True, first, key=is_past_end))
