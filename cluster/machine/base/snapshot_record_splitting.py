"""Splits the rows of a table into snapshot records of bounded size.

A record is built and read whole, by a child process or a peer that may be short of memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, TypeVar

Row = TypeVar("Row")

ROWS_PER_RECORD = 1_000
RECORD_BYTES_TARGET = 512 << 10  # Encoding and compressing a record takes about ten times its size.


@dataclass(frozen=True)
class DictRecords:
    """The records of the rows in `dicts`. `records_of` encodes any run of rows, so a node that
    is short of memory can read them in parts: see `cluster.state_memory.bounded_copying`."""

    dicts: Sequence[dict[Any, Any]]
    records_of: Callable[[dict[Any, Any]], Iterable[object]]

    def __iter__(self) -> Iterator[object]:
        items = chain.from_iterable(map(dict.items, self.dicts))
        while rows := dict(islice(items, ROWS_PER_RECORD)):
            yield from self.records_of(rows)


@dataclass(frozen=True)
class SortedKeyPages(Sequence[dict[Any, None]]):
    """The keys of a `SortedDict` in order, for `DictRecords`. It touches a key only when that is
    read, because a fork copies each page of memory that it touches."""

    table: Any

    def __len__(self) -> int:
        return len(range(0, len(self.table), ROWS_PER_RECORD))

    def __getitem__(self, page: Any) -> Any:
        start = range(0, len(self.table), ROWS_PER_RECORD)[page]
        return dict.fromkeys(self.table.islice(start, start + ROWS_PER_RECORD))


def batch_rows(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Yield the rows in lists of at most `ROWS_PER_RECORD`."""
    iterator = iter(rows)
    while chunk := list(islice(iterator, ROWS_PER_RECORD)):
        yield chunk


def chunks_by_weight(
    rows: Iterable[Row],
    weight: Callable[[list[Row]], int],
    target: int = RECORD_BYTES_TARGET,
) -> Iterator[list[Row]]:
    """Yield the rows like `batch_rows`, but halve any list whose weight exceeds `target`."""
    for chunk in batch_rows(rows):
        yield from _halved(chunk, weight, target)


def _halved(
    chunk: list[Row], weight: Callable[[list[Row]], int], target: int
) -> Iterator[list[Row]]:
    if len(chunk) == 1 or weight(chunk) <= target:
        yield chunk
        return
    middle = len(chunk) // 2
    yield from _halved(chunk[:middle], weight, target)
    yield from _halved(chunk[middle:], weight, target)
