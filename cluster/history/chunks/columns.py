"""One field of many rows in few bytes: like values once, near numbers as differences.

Jobs that finish together are alike: most of their fields have one value for all, times lie a few
milliseconds apart, ids follow each other. Working on a column at a time needs a few steps of the
interpreter for a thousand jobs instead of a few for each, and leaves little to compress.

A column is taken apart as a whole (`unpack`) or gives the value of one row (`at`), which is cheaper
for a few rows. Knows nothing of jobs. A list of a single value may stand for a column that has it
in every row, and `Repeated` for one in which values stay for a while.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, groupby, pairwise, repeat
from operator import sub
from typing import Any, NamedTuple

from msgspec import Struct

RUN_ROWS_MIN = 4  # on average; shorter runs are larger than differences
TABLE_VALUES_MAX = 256  # a place in the table is one byte
SAMPLE_ROWS = 64  # are looked at before all are
SIZED_VALUES = 32  # of a list tell how much memory it takes

# Numbers of one, two, four and eight bytes, in a byte order that does not depend on the machine.
WIDTHS = ((1 << 8, "B"), (1 << 16, "H"), (1 << 32, "I"), (1 << 64, "Q"))


class Same(Struct, array_like=True, tag=0, frozen=True, gc=False):
    """One value in every row."""

    value: Any

    def unpack(self, count: int) -> list[Any]:
        return [self.value] * count

    def at(self, position: int, count: int) -> Any:
        return self.value


class Each(Struct, array_like=True, tag=1, frozen=True, gc=False):
    """A value per row, as it is."""

    values: list[Any]

    def unpack(self, count: int) -> list[Any]:
        return self.values

    def at(self, position: int, count: int) -> Any:
        return self.values[position]


class Near(Struct, array_like=True, tag=2, frozen=True, gc=False):
    """Numbers, as what each is above the lowest."""

    low: int
    width: str
    above: bytes

    def unpack(self, count: int) -> list[int]:
        low = self.low
        return [low + above for above in struct.unpack(f"<{count}{self.width}", self.above)]

    def at(self, position: int, count: int) -> int:
        size = len(self.above) // count
        (above,) = struct.unpack_from(f"<{self.width}", self.above, position * size)
        return self.low + int(above)


class Rising(Struct, array_like=True, tag=3, frozen=True, gc=False):
    """Numbers that grow from row to row, as the steps between them."""

    first: int
    steps: Same | Near

    def unpack(self, count: int) -> list[int]:
        if self.steps == Same(1):  # as mostly: a third of the time
            return list(range(self.first, self.first + count))
        return list(accumulate(self.steps.unpack(count - 1), initial=self.first))

    def at(self, position: int, count: int) -> int:
        return self.unpack(count)[position]


class Runs(Struct, array_like=True, tag=6, frozen=True, gc=False):
    """Numbers that stay for a while: what they are and for how many rows."""

    values: list[int]
    rows: list[int]

    def unpack(self, count: int) -> list[int]:
        unpacked: list[int] = []
        for value, rows in zip(self.values, self.rows, strict=True):
            unpacked += [value] * rows
        return unpacked

    def at(self, position: int, count: int) -> int:
        ends = accumulate(self.rows)
        return next(value for value, end in zip(self.values, ends, strict=True) if position < end)


class Table(Struct, array_like=True, tag=4, frozen=True, gc=False):
    """A few values that come again and again, and which of them each row has."""

    values: list[Any]
    places: bytes

    def unpack(self, count: int) -> list[Any]:
        values = self.values
        return [values[place] for place in self.places]

    def at(self, position: int, count: int) -> Any:
        return self.values[self.places[position]]


class Joined(Struct, array_like=True, tag=5, frozen=True, gc=False):
    """Bytes end to end. The length of an absent value is -1."""

    lengths: Same | Near
    data: bytes

    def unpack(self, count: int) -> list[bytes | None]:
        found: list[bytes | None] = []
        start, data = 0, self.data
        for length in self.lengths.unpack(count):
            if length < 0:
                found.append(None)
                continue
            found.append(data[start : start + length])
            start += length
        return found

    def at(self, position: int, count: int) -> bytes | None:
        lengths = self.lengths.unpack(count)
        if lengths[position] < 0:
            return None
        start = sum(lengths[:position]) + lengths[:position].count(-1)
        return self.data[start : start + lengths[position]]


Column = Same | Each | Near | Rising | Runs | Table | Joined


class Blobs(NamedTuple):
    """Bytes that lie end to end already, and how many of them are each row's."""

    data: bytes
    lengths: Sequence[int]

    def first(self, count: int) -> list[bytes]:
        ends = [*accumulate(self.lengths[:count], initial=0)]
        return [self.data[start:end] for start, end in pairwise(ends)]


class Repeated(list[Any]):
    """Values that stand for as many neighbouring rows each as `times` says."""

    def __init__(self, values: Iterable[Any], times: Sequence[int]) -> None:
        super().__init__(values)
        self.times = times


def pack(values: Sequence[Any]) -> Column:
    """The column of these values, which are all of one type (or bytes and None)."""
    if isinstance(values, Blobs):
        count, (first,) = len(values.lengths), values.first(1)
        if values.lengths.count(len(first)) == count and values.data == first * count:
            return Same(first)
        if _are_few(values.first(SAMPLE_ROWS)):
            return pack(values.first(count))
        return Joined(_lengths(values.lengths), values.data)
    first = values[0]
    if _is_same(values):
        return Same(first)
    if isinstance(values, Repeated):
        return _few_runs(values) or pack([*chain.from_iterable(map(repeat, values, values.times))])
    if type(first) is int:
        return _runs(values) or _near(values) or Each(list(values))
    return _table(values) or _joined(values) or Each(list(values))


def pack_rising(values: Sequence[int]) -> Column:
    """The column of numbers each of which is greater than the one before."""
    first, last = values[0], values[-1]
    if len(values) == 1:
        return Same(first)
    if last - first == len(values) - 1:
        return Rising(first, Same(1))
    steps = list(map(sub, values[1:], values))
    packed = Same(steps[0]) if _is_same(steps) else _near(steps)
    return Rising(first, packed) if packed is not None else Each(list(values))


def unpack(column: Column, count: int) -> list[Any]:
    """A value per row. Raises ValueError for a column of another length."""
    try:
        values = column.unpack(count)
    except (struct.error, IndexError, TypeError, ValueError) as error:
        raise ValueError(f"a column does not fit its chunk: {error}") from error
    if len(values) != count:
        raise ValueError(f"a column has {len(values)} rows, its chunk {count}")
    return values


def stretches(columns: Iterable[Column | None], count: int) -> Sequence[int]:
    """Where each stretch of rows ends in which none of these changes, as far as that shows without
    a look at every row. None is a column that has the same in all of them."""
    ends = {count}
    for column in columns:
        if isinstance(column, Runs):
            ends.update(accumulate(column.rows))
        elif column is not None and not isinstance(column, Same):
            return range(1, count + 1)
    return sorted(ends)


def packed_bytes(column: Column) -> int:
    """About how much memory a column takes beside the bytes that it was read from."""
    return _bytes_of(column.values) if isinstance(column, Each) else 0


def unpacked_bytes(column: Column | None, values: list[Any]) -> int:
    """About how much more memory it takes once it is taken apart into `values`."""
    if isinstance(column, Each):
        return 0  # it is the same list
    if column is None or isinstance(column, Same | Runs | Table):
        return sys.getsizeof(values)
    return _bytes_of(values)


def _bytes_of(value: Any) -> int:
    """Of long lists a sample is looked at."""
    size = sys.getsizeof(value)
    if isinstance(value, list | tuple) and value:
        sample = value[:: len(value) // SIZED_VALUES + 1]
        size += sum(map(_bytes_of, sample)) * len(value) // len(sample)
    return size


def _is_same(values: Sequence[Any]) -> bool:
    first = values[0]
    return bool(values[-1] == first) and values.count(first) == len(values)


def _runs(values: Sequence[int]) -> Runs | None:
    if len(list(groupby(values[:SAMPLE_ROWS]))) > SAMPLE_ROWS // RUN_ROWS_MIN:
        return None
    runs = [(value, len(list(rows))) for value, rows in groupby(values)]
    if len(runs) > len(values) // RUN_ROWS_MIN:
        return None
    return Runs([value for value, _ in runs], [rows for _, rows in runs])


def _few_runs(values: Repeated) -> Runs | None:
    """What `_runs` would make of all rows."""
    if type(values[0]) is not int:
        return None
    runs = Runs([], [])
    for value, times in zip(values, values.times, strict=True):
        if runs.values and value == runs.values[-1]:
            runs.rows[-1] += times
        else:
            runs.values.append(value)
            runs.rows.append(times)
    few = min(SAMPLE_ROWS, sum(values.times)) // RUN_ROWS_MIN
    return runs if len(runs.rows) <= few else None


def _near(values: Sequence[int]) -> Near | None:
    low = min(values)
    span = max(values) - low
    for bound, width in WIDTHS:
        if span < bound:
            above = [value - low for value in values]
            return Near(low, width, struct.pack(f"<{len(above)}{width}", *above))
    return None


def _table(values: Sequence[Any]) -> Table | None:
    if not _are_few(values[:SAMPLE_ROWS]):
        return None
    places = {value: place for place, value in enumerate(dict.fromkeys(values))}
    if len(places) > min(TABLE_VALUES_MAX, len(values) // 2):
        return None
    return Table(list(places), bytes(map(places.__getitem__, values)))


def _are_few(sample: Sequence[Any]) -> bool:
    """Whether values come again and again, as far as a sample tells."""
    return len(set(sample)) <= SAMPLE_ROWS // 4


def _joined(values: Sequence[Any]) -> Joined | None:
    if not isinstance(values[0], bytes | None):
        return None
    given = [value for value in values if value is not None]
    if len(given) == len(values):
        lengths = [*map(len, values)]
    else:
        lengths = [-1 if value is None else len(value) for value in values]
    return Joined(_lengths(lengths), b"".join(given))


def _lengths(lengths: Sequence[int]) -> Same | Near:
    packed = Same(lengths[0]) if _is_same(lengths) else _near(lengths)
    assert packed is not None, "no value is that long"
    return packed
