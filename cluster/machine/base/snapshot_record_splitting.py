"""Splits the rows of a table into snapshot records of bounded size.

A record is built and read whole, by a child process or a peer that may be short of memory.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice, starmap
from typing import Any

from msgspec import Raw
from sortedcontainers import SortedDict

from cluster.machine.base.cold_values import encode_with_values

ROWS_PER_RECORD = 1_000
RECORD_BYTES_TARGET = 512 << 10  # Encoding and compressing a record takes about ten times its size.


@dataclass(frozen=True)
class RecordsInParts(ABC):
    """The records of the items in `dicts`. A node that is short of memory can read them in parts:
    see `cluster.state_memory.bounded_copying`."""

    dicts: Sequence[dict[Any, Any]]

    @abstractmethod
    def parts(self, items: Iterator[tuple[Any, Any]], rows_max: int) -> Iterator[Iterable[object]]:
        """Yield runs of records, each for up to `rows_max` items. It never reads ahead."""

    def __iter__(self) -> Iterator[object]:
        items = chain.from_iterable(map(dict.items, self.dicts))
        return chain.from_iterable(self.parts(items, ROWS_PER_RECORD))


@dataclass(frozen=True)
class DictRecords(RecordsInParts):
    """For a table that builds its own records. `records_of` encodes any run of items."""

    records_of: Callable[[dict[Any, Any]], Iterable[object]]

    def parts(self, items: Iterator[tuple[Any, Any]], rows_max: int) -> Iterator[Iterable[object]]:
        while rows := dict(islice(items, rows_max)):
            yield self.records_of(rows)


@dataclass(frozen=True)
class CompoundRecords(RecordsInParts):
    """For a table whose items consist of many rows. `row_count(key)` returns their number, and
    `records_of` encodes the items with some keys."""

    row_count: Callable[[Any], int]
    records_of: Callable[[list[Any]], Iterable[object]]

    def parts(self, items: Iterator[tuple[Any, Any]], rows_max: int) -> Iterator[Iterable[object]]:
        keys, rows = [], 0
        for key, _ in items:
            keys.append(key)
            rows += self.row_count(key)
            if rows >= rows_max:
                yield self.records_of(keys)
                keys, rows = [], 0
        if keys:
            yield self.records_of(keys)


@dataclass(frozen=True)
class ValueRecords(RecordsInParts):
    """Like `DictRecords`, but `records_of` gets only the values, so the dicts may share keys."""

    records_of: Callable[[list[Any]], Iterable[object]]

    def parts(self, items: Iterator[tuple[Any, Any]], rows_max: int) -> Iterator[Iterable[object]]:
        while values := [value for _, value in islice(items, rows_max)]:
            yield self.records_of(values)


@dataclass(frozen=True)
class DictRows(RecordsInParts):
    """For a table whose records are lists of rows. `row_of(key, value)` returns an item's row."""

    row_of: Callable[[Any, Any], object]

    def parts(self, items: Iterator[tuple[Any, Any]], rows_max: int) -> Iterator[Iterable[object]]:
        return ([record] for record in encoded_rows(starmap(self.row_of, items), rows_max))


def rows_of_dict(
    table: dict[Any, Any], convert: Callable[[Any], object] = lambda row: row
) -> DictRows:
    """Return the values of a dict or a `SortedDict`, in the order of its iteration."""
    if isinstance(table, SortedDict):
        return DictRows(SortedKeyPages(table), lambda key, _: convert(table[key]))
    return DictRows([table], lambda _, row: convert(row))


def rows_of_sequence(rows: Sequence[object]) -> DictRows:
    """Return the rows of a list or a deque."""
    return DictRows(PositionPages(len(rows)), lambda position, _: rows[position])


def single_record(record: object) -> ValueRecords:
    return ValueRecords([{0: record}], lambda records: records)


def encoded_rows(rows: Iterable[object], rows_max: int = ROWS_PER_RECORD) -> Iterator[list[Raw]]:
    """Encode rows, and yield them in lists of bounded length and size. It does not read ahead."""
    record, size = list[Raw](), 0
    size_max = RECORD_BYTES_TARGET * rows_max // ROWS_PER_RECORD
    for encoded in map(encode_with_values, rows):
        record.append(Raw(encoded))
        size += len(encoded)
        if size >= size_max or len(record) == rows_max:
            yield record
            record, size = [], 0
    if record:
        yield record


@dataclass(frozen=True)
class SortedKeyPages(Sequence[dict[Any, None]]):
    """The keys of a `SortedDict` or `SortedList`, for `RecordsInParts`. It touches a key only when
    that is read, because a fork copies each page of memory that it touches."""

    table: Any

    def __len__(self) -> int:
        return len(range(0, len(self.table), ROWS_PER_RECORD))

    def __getitem__(self, page: Any) -> Any:
        start = range(0, len(self.table), ROWS_PER_RECORD)[page]
        return dict.fromkeys(self.table.islice(start, start + ROWS_PER_RECORD))


@dataclass(frozen=True)
class PositionPages(Sequence[dict[int, None]]):
    """The numbers below `end`, for `RecordsInParts`."""

    end: int

    def __len__(self) -> int:
        return len(range(0, self.end, ROWS_PER_RECORD))

    def __getitem__(self, page: Any) -> Any:
        start = range(0, self.end, ROWS_PER_RECORD)[page]
        return dict.fromkeys(range(start, min(start + ROWS_PER_RECORD, self.end)))


def batch_rows[Row](rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Yield the rows in lists of at most `ROWS_PER_RECORD`."""
    iterator = iter(rows)
    while chunk := list(islice(iterator, ROWS_PER_RECORD)):
        yield chunk


def chunks_by_weight[Row](
    rows: Iterable[Row],
    weight: Callable[[list[Row]], int],
    target: int = RECORD_BYTES_TARGET,
) -> Iterator[list[Row]]:
    """Yield the rows like `batch_rows`, but halve any list whose weight exceeds `target`."""
    for chunk in batch_rows(rows):
        yield from _halved(chunk, weight, target)


def _halved[Row](
    chunk: list[Row], weight: Callable[[list[Row]], int], target: int
) -> Iterator[list[Row]]:
    if len(chunk) == 1 or weight(chunk) <= target:
        yield chunk
        return
    middle = len(chunk) // 2
    yield from _halved(chunk[:middle], weight, target)
    yield from _halved(chunk[middle:], weight, target)
