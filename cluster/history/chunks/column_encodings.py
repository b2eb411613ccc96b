"""Compact column encodings: constant, offset, delta, run-length, dictionary and concatenated bytes.

Jobs that finish together are similar: most fields are equal, times are close and ids are
consecutive. Encoding a whole column takes a few interpreter steps for a thousand jobs and leaves
little to compress.

`unpack` decodes a whole column. `at` decodes one value, which is cheaper for a few rows. As input,
a one-element list can stand for a constant column, and `RepeatedValues` for runs of equal values.
"""

import struct
import sys
from collections.abc import Iterable, Sequence
from itertools import accumulate, chain, groupby, pairwise, repeat
from operator import sub
from typing import Any, NamedTuple

from msgspec import Struct

RUN_ROWS_MIN = 4  # minimum average run length; shorter runs take more space than offsets
DICTIONARY_VALUES_MAX = 256  # a dictionary index is one byte
SAMPLE_ROWS = 64  # rows sampled before an encoding is tried on all
SIZE_SAMPLE_VALUES = 32  # elements sampled to estimate a list's memory

# Numbers of one, two, four and eight bytes, in a byte order that does not depend on the machine.
WIDTHS = ((1 << 8, "B"), (1 << 16, "H"), (1 << 32, "I"), (1 << 64, "Q"))


class ConstantColumn(Struct, array_like=True, tag=0, frozen=True, gc=False):
    """A column with the same value in every row."""

    value: Any

    def unpack(self, count: int) -> list[Any]:
        return [self.value] * count

    def at(self, position: int, count: int) -> Any:
        return self.value


class PlainColumn(Struct, array_like=True, tag=1, frozen=True, gc=False):
    """A column stored as a plain list with one value per row."""

    values: list[Any]

    def unpack(self, count: int) -> list[Any]:
        return self.values

    def at(self, position: int, count: int) -> Any:
        return self.values[position]


class OffsetColumn(Struct, array_like=True, tag=2, frozen=True, gc=False):
    """A column of integers, stored as fixed-width offsets from the minimum."""

    low: int
    width: str
    above: bytes

    def unpack(self, count: int) -> list[int]:
        low = self.low
        return [low + offset for offset in struct.unpack(f"<{count}{self.width}", self.above)]

    def at(self, position: int, count: int) -> int:
        size = len(self.above) // count
        (offset,) = struct.unpack_from(f"<{self.width}", self.above, position * size)
        return self.low + int(offset)


class DeltaColumn(Struct, array_like=True, tag=3, frozen=True, gc=False):
    """A column of ascending integers, stored as the first value and the deltas."""

    first: int
    steps: ConstantColumn | OffsetColumn

    def unpack(self, count: int) -> list[int]:
        if self.steps == ConstantColumn(1):  # the common case, three times as fast this way
            return list(range(self.first, self.first + count))
        return list(accumulate(self.steps.unpack(count - 1), initial=self.first))

    def at(self, position: int, count: int) -> int:
        return self.unpack(count)[position]


class RunLengthColumn(Struct, array_like=True, tag=6, frozen=True, gc=False):
    """A run-length encoded column of integers: each value and its number of rows."""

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


class DictionaryColumn(Struct, array_like=True, tag=4, frozen=True, gc=False):
    """A dictionary-encoded column: the distinct values and a one-byte index per row."""

    values: list[Any]
    places: bytes

    def unpack(self, count: int) -> list[Any]:
        values = self.values
        return [values[code] for code in self.places]

    def at(self, position: int, count: int) -> Any:
        return self.values[self.places[position]]


class BytesColumn(Struct, array_like=True, tag=5, frozen=True, gc=False):
    """A column of byte strings, concatenated, with their lengths. Length -1 means None."""

    lengths: ConstantColumn | OffsetColumn
    data: bytes

    def unpack(self, count: int) -> list[bytes | None]:
        values: list[bytes | None] = []
        start, data = 0, self.data
        for length in self.lengths.unpack(count):
            if length < 0:
                values.append(None)
                continue
            values.append(data[start : start + length])
            start += length
        return values

    def at(self, position: int, count: int) -> bytes | None:
        lengths = self.lengths.unpack(count)
        if lengths[position] < 0:
            return None
        start = sum(lengths[:position]) + lengths[:position].count(-1)
        return self.data[start : start + lengths[position]]


Column = (
    ConstantColumn
    | PlainColumn
    | OffsetColumn
    | DeltaColumn
    | RunLengthColumn
    | DictionaryColumn
    | BytesColumn
)


class ConcatenatedBytes(NamedTuple):
    """Input for `pack`: byte strings that are already concatenated, with each row's length."""

    data: bytes
    lengths: Sequence[int]

    def first(self, count: int) -> list[bytes]:
        ends = [*accumulate(self.lengths[:count], initial=0)]
        return [self.data[start:end] for start, end in pairwise(ends)]


class RepeatedValues(list[Any]):
    """Input for `pack`: values that each stand for the number of consecutive rows in `counts`."""

    def __init__(self, values: Iterable[Any], counts: Sequence[int]) -> None:
        super().__init__(values)
        self.counts = counts


def pack(values: Sequence[Any]) -> Column:
    """Picks an encoding and packs the values, which must be of one type (or bytes and None)."""
    if isinstance(values, ConcatenatedBytes):
        count, (first,) = len(values.lengths), values.first(1)
        if values.lengths.count(len(first)) == count and values.data == first * count:
            return ConstantColumn(first)
        if _has_low_cardinality(values.first(SAMPLE_ROWS)):
            return pack(values.first(count))
        return BytesColumn(_lengths_column(values.lengths), values.data)
    first = values[0]
    if _is_constant(values):
        return ConstantColumn(first)
    if isinstance(values, RepeatedValues):
        return _run_length_column(values) or pack(
            [*chain.from_iterable(map(repeat, values, values.counts))]
        )
    if type(first) is int:
        return _encode_runs(values) or _offset_column(values) or PlainColumn(list(values))
    return _dictionary_column(values) or _bytes_column(values) or PlainColumn(list(values))


def pack_ascending(values: Sequence[int]) -> Column:
    """Packs strictly ascending integers."""
    first, last = values[0], values[-1]
    if len(values) == 1:
        return ConstantColumn(first)
    if last - first == len(values) - 1:
        return DeltaColumn(first, ConstantColumn(1))
    deltas = list(map(sub, values[1:], values))
    packed = ConstantColumn(deltas[0]) if _is_constant(deltas) else _offset_column(deltas)
    return DeltaColumn(first, packed) if packed is not None else PlainColumn(list(values))


def unpack(column: Column, count: int) -> list[Any]:
    """Returns one value per row. Raises ValueError if the column does not have `count` rows."""
    try:
        values = column.unpack(count)
    except (struct.error, IndexError, TypeError, ValueError) as error:
        raise ValueError(
            f"a column in a chunk of the job history cannot be decoded: {error}"
        ) from error
    if len(values) != count:
        raise ValueError(
            f"a chunk of the job history is damaged: a column has {len(values)} rows, but its "
            f"chunk has {count}"
        )
    return values


def constant_run_ends(columns: Iterable[Column | None], count: int) -> Sequence[int]:
    """Returns the end position of each run of rows in which all columns are constant. None is a
    constant column. If an encoding does not reveal its runs, every row is its own run."""
    ends = {count}
    for column in columns:
        if isinstance(column, RunLengthColumn):
            ends.update(accumulate(column.rows))
        elif column is not None and not isinstance(column, ConstantColumn):
            return range(1, count + 1)
    return sorted(ends)


def packed_bytes(column: Column) -> int:
    """Estimates a packed column's memory use beyond the bytes that it was decoded from."""
    return _estimate_bytes(column.values) if isinstance(column, PlainColumn) else 0


def unpacked_bytes(column: Column | None, values: list[Any]) -> int:
    """Estimates the additional memory that a column uses once it is unpacked into `values`."""
    if isinstance(column, PlainColumn):
        return 0  # it is the same list
    if column is None or isinstance(column, ConstantColumn | RunLengthColumn | DictionaryColumn):
        return sys.getsizeof(values)
    return _estimate_bytes(values)


def _estimate_bytes(value: Any) -> int:
    """Estimates a value's memory use recursively, sampling long lists."""
    size = sys.getsizeof(value)
    if isinstance(value, list | tuple) and value:
        sample = value[:: len(value) // SIZE_SAMPLE_VALUES + 1]
        size += sum(map(_estimate_bytes, sample)) * len(value) // len(sample)
    return size


def _is_constant(values: Sequence[Any]) -> bool:
    first = values[0]
    return bool(values[-1] == first) and values.count(first) == len(values)


def _encode_runs(values: Sequence[int]) -> RunLengthColumn | None:
    if len(list(groupby(values[:SAMPLE_ROWS]))) > SAMPLE_ROWS // RUN_ROWS_MIN:
        return None
    runs = [(value, len(list(rows))) for value, rows in groupby(values)]
    if len(runs) > len(values) // RUN_ROWS_MIN:
        return None
    return RunLengthColumn([value for value, _ in runs], [rows for _, rows in runs])


def _run_length_column(values: RepeatedValues) -> RunLengthColumn | None:
    """Run-length encodes repeated integers without expanding them; None if there are too many
    runs."""
    if type(values[0]) is not int:
        return None
    runs = RunLengthColumn([], [])
    for value, count in zip(values, values.counts, strict=True):
        if runs.values and value == runs.values[-1]:
            runs.rows[-1] += count
        else:
            runs.values.append(value)
            runs.rows.append(count)
    runs_max = min(SAMPLE_ROWS, sum(values.counts)) // RUN_ROWS_MIN
    return runs if len(runs.rows) <= runs_max else None


def _offset_column(values: Sequence[int]) -> OffsetColumn | None:
    low = min(values)
    span = max(values) - low
    for bound, width in WIDTHS:
        if span < bound:
            offsets = [value - low for value in values]
            return OffsetColumn(low, width, struct.pack(f"<{len(offsets)}{width}", *offsets))
    return None


def _dictionary_column(values: Sequence[Any]) -> DictionaryColumn | None:
    if not _has_low_cardinality(values[:SAMPLE_ROWS]):
        return None
    codes = {value: code for code, value in enumerate(dict.fromkeys(values))}
    if len(codes) > min(DICTIONARY_VALUES_MAX, len(values) // 2):
        return None
    return DictionaryColumn(list(codes), bytes(map(codes.__getitem__, values)))


def _has_low_cardinality(sample: Sequence[Any]) -> bool:
    """Returns whether the sample has few enough distinct values for dictionary encoding."""
    return len(set(sample)) <= SAMPLE_ROWS // 4


def _bytes_column(values: Sequence[Any]) -> BytesColumn | None:
    if not isinstance(values[0], bytes | None):
        return None
    present = [value for value in values if value is not None]
    if len(present) == len(values):
        lengths = [*map(len, values)]
    else:
        lengths = [-1 if value is None else len(value) for value in values]
    return BytesColumn(_lengths_column(lengths), b"".join(present))


def _lengths_column(lengths: Sequence[int]) -> ConstantColumn | OffsetColumn:
    packed = ConstantColumn(lengths[0]) if _is_constant(lengths) else _offset_column(lengths)
    assert packed is not None, "no value is that long"
    return packed
