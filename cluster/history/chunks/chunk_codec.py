"""Encodes and decodes a chunk: jobs with nearby ids, stored as one column per `FinishedJob` field.

A column that holds only its field's default is omitted, so an unused field costs one byte per
chunk.
"""

import bisect
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, pairwise
from operator import lt
from typing import Any, Self

import msgspec

from cluster.history.chunks import column_encodings
from cluster.history.chunks.column_encodings import Column, ConstantColumn, PlainColumn
from cluster.history.record_types import FinishedJob, HistoryQuery, limit_keys_of
from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates
from cluster.utils.fast_zlib import compress, decompress
from quorate.wire.parsing.encoded_attributes import is_created_by

FIELDS = FinishedJob.__struct_fields__
COLUMNS, COLUMNS_COMPRESSED = 2, 3  # format codes of a stored blob
COMPRESSION_LEVEL = 1
CHUNK_BYTES = 2_000  # approximate memory overhead of a decoded chunk
SINGLE_ROWS_MAX = 8  # rows decoded singly before all columns are unpacked
COMPRESSED_FROM_BYTES = 512  # below it there is nothing to gain
COMPRESSION_SAMPLE_BYTES = 4096
COMPRESSION_GAIN_MIN = 0.3  # of the sample's bytes

ColumnValues = dict[str, Sequence[Any]]  # by field; a single value stands for every row


class _Packed(msgspec.Struct, array_like=True, gc=False):
    count: int
    columns: list[Column | None]


NESTED_FIELDS = ("tags", "attempts", "uses")
_FIELD_POSITIONS = {name: place for place, name in enumerate(FIELDS)}
_DEFAULTS: dict[str, Any] = {
    field.name: field.default for field in msgspec.structs.fields(FinishedJob)
}

REQUIRED = [name for name in FIELDS if _DEFAULTS[name] is msgspec.NODEFAULT]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Packed).decode


def encode(values: ColumnValues, count: int) -> bytes:
    """Encodes `count` rows with ascending ids. `values` may omit columns that hold defaults."""
    return encode_packed(pack(values), count)


def encode_packed(packed: list[Column | None], count: int) -> bytes:
    return _encode(_Packed(count, packed))


def pack(values: ColumnValues) -> list[Column | None]:
    """Packs each column, using None for a column of defaults and dropping trailing Nones."""
    packed: list[Column | None] = []
    for name in FIELDS:
        column = None
        if name in values:
            pack_one = (
                column_encodings.pack_ascending if name == "job_id" else column_encodings.pack
            )
            column = pack_one(values[name])
            if isinstance(column, ConstantColumn) and column.value == _DEFAULTS[name]:
                column = None
        packed.append(column)
    while packed and packed[-1] is None:
        packed.pop()
    return packed


def compress_chunk(encoded: bytes) -> tuple[int, bytes]:
    """Returns the format code and the blob to store. Usually only payloads compress well, so a
    sample decides whether to compress."""
    if len(encoded) < COMPRESSED_FROM_BYTES:
        return COLUMNS, encoded
    middle = max(0, (len(encoded) - COMPRESSION_SAMPLE_BYTES) // 2)
    sample = encoded[middle : middle + COMPRESSION_SAMPLE_BYTES]
    compressed_bytes = len(compress(sample, COMPRESSION_LEVEL))
    if compressed_bytes > len(sample) * (1 - COMPRESSION_GAIN_MIN):
        return COLUMNS, encoded
    return COLUMNS_COMPRESSED, compress(encoded, COMPRESSION_LEVEL)


class Chunk:
    """A decoded chunk. Columns are unpacked, and rows are built and type-checked, on demand."""

    def __init__(self, count: int, packed: list[Column | None], data_bytes: int = 0) -> None:
        self._count = count
        self._packed = packed
        self._columns: dict[str, list[Any]] = {}
        self._rows_built = 0
        self._all_columns: list[Sequence[Any]] = []  # all columns, once many rows are made
        self.has_all_fields = True  # False: a later release wrote fields that are left out here
        self.data_bytes = data_bytes
        # called with the growth of `memory_bytes`
        self.on_growth: Callable[[int], None] | None = None

    @cached_property
    def ids(self) -> Sequence[int]:
        return self.column("job_id")

    @cached_property
    def indexes(self) -> Sequence[int]:
        return self.column("index")

    @classmethod
    def empty(cls) -> Self:
        return cls(0, [PlainColumn([]) for _ in FIELDS])

    @classmethod
    def decode(cls, format_code: int, blob: bytes) -> Self:
        """Decodes a stored blob. Raises zlib.error, MsgspecError or ValueError if it is damaged.
        Damage inside a column may show only in `check`."""
        if format_code not in (COLUMNS, COLUMNS_COMPRESSED):
            raise ValueError(
                f"a chunk of the job history has the unknown chunk format {format_code}"
            )
        data = decompress(blob) if format_code == COLUMNS_COMPRESSED else blob
        packed = _decode(data)
        # A later release may have more fields, an earlier one fewer.
        columns = [*packed.columns, *[None] * len(FIELDS)][: len(FIELDS)]
        for name in REQUIRED:
            if columns[_FIELD_POSITIONS[name]] is None:
                raise ValueError(f"the column {name} is missing from a chunk of the job history")
        chunk = cls(packed.count, columns, len(data))
        chunk.has_all_fields = len(packed.columns) <= len(FIELDS)
        chunk.column("job_id"), chunk.column("index")  # every reader needs these two
        return chunk

    def check(self) -> None:
        """Unpacks every column. Raises ValueError if one is malformed."""
        for name in FIELDS:
            self.column(name)

    def column(self, name: str) -> Sequence[Any]:
        """Returns one field of all rows, and caches it."""
        found = self._columns.get(name)
        if found is None:
            found = self._columns[name] = self.uncached_column(name)
            if self.on_growth is not None:
                self.on_growth(
                    column_encodings.unpacked_bytes(self._packed[_FIELD_POSITIONS[name]], found)
                )
        return found

    def uncached_column(self, name: str) -> list[Any]:
        """Returns one field of all rows without caching it."""
        packed = self._packed[_FIELD_POSITIONS[name]]
        if packed is None:
            return [_DEFAULTS[name]] * self._count
        return column_encodings.unpack(packed, self._count)

    def run_ends(self, names: Iterable[str]) -> Sequence[int]:
        """Returns the end position of each run of rows in which these fields are constant."""
        return column_encodings.constant_run_ends(
            [self._packed[_FIELD_POSITIONS[name]] for name in names], self._count
        )

    def value_per_run(self, ends: Sequence[int], name: str) -> Sequence[Any]:
        """Returns one value of a field for each run of consecutive rows, taken from the run's last
        row. `ends` are the runs' end positions, as from `run_ends`."""
        packed = self._packed[_FIELD_POSITIONS[name]]
        if packed is None or isinstance(packed, ConstantColumn):
            return [_DEFAULTS[name] if packed is None else packed.value] * len(ends)
        found = self.uncached_column(name)
        return found if len(ends) == self._count else [found[end - 1] for end in ends]

    def memory_bytes(self) -> int:
        """Estimates the chunk's current memory use."""
        size = CHUNK_BYTES + self.data_bytes
        size += sum(
            column_encodings.packed_bytes(each) for each in self._packed if each is not None
        )
        for name, values in self._columns.items():
            size += column_encodings.unpacked_bytes(self._packed[_FIELD_POSITIONS[name]], values)
        return size

    def has(self, name: str) -> bool:
        """Returns whether any row has a non-default value in this field."""
        return self._packed[_FIELD_POSITIONS[name]] is not None

    def row(self, position: int) -> FinishedJob:
        """Builds the row at `position`. Raises MsgspecError if it is damaged."""
        self._rows_built += 1
        if self._rows_built > SINGLE_ROWS_MAX:
            self._all_columns = self._all_columns or [self.column(name) for name in FIELDS]
            return msgspec.convert([column[position] for column in self._all_columns], FinishedJob)
        values = [
            self._columns[name][position]
            if name in self._columns
            else _DEFAULTS[name]
            if packed is None
            else packed.at(position, self._count)
            for name, packed in zip(FIELDS, self._packed, strict=True)
        ]
        return msgspec.convert(values, FinishedJob)

    def find(self, job_id: int) -> int | None:
        """Returns the position of a job's row."""
        position = bisect.bisect_left(self.ids, job_id)
        if position < len(self.ids) and self.ids[position] == job_id:
            return position
        return None

    def matching(self, query: HistoryQuery, before_id: int) -> Sequence[int]:
        """Returns the positions of matching rows with ids below `before_id`."""
        positions: Sequence[int] = range(bisect.bisect_left(self.ids, before_id))
        for name in ("status", "queue", "name"):
            wanted = getattr(query, name)
            if wanted is not None:
                values = self.column(name)
                positions = [each for each in positions if values[each] == wanted]
        if query.queues is not None:
            queues = self.column("queue")
            matching_queues = {queue for queue in {*queues} if query.queues.includes(queue)}
            positions = [each for each in positions if queues[each] in matching_queues]
        if query.tag is not None:
            tags = self.column("tags")
            positions = [each for each in positions if query.tag in tags[each]]
        if query.created_by is not None:
            tags = self.column("tags")
            positions = [each for each in positions if is_created_by(tags[each], query.created_by)]
        if query.notes is not None:
            notes, fits = self.column("notes"), query.notes.fits
            positions = [each for each in positions if fits(notes[each])]
        if query.keys_and_dates is not None:
            positions = self._with_keys_and_dates(positions, query.keys_and_dates)
        return positions

    def _with_keys_and_dates(self, positions: Sequence[int], wanted: KeysAndDates) -> list[int]:
        names = ("queue", "unique_key", "created_ms", "finished_ms", "needs")
        queues, keys, created, finished, needs = map(self.column, names)
        value = wanted.limit_keys[0][1].encode(errors="replace") if wanted.limit_keys else b""
        return [
            each
            for each in positions
            if wanted.unique_key in keys[each]  # Two quick checks rule out most rows.
            and value in needs[each]
            and wanted.fits(queues[each], keys[each], created[each], finished[each])
            and (not wanted.limit_keys or wanted.fits_keys(limit_keys_of(needs[each])))
        ]


def gather_columns(rows: Sequence[tuple[Chunk, int]]) -> ColumnValues:
    """Collects (chunk, position) rows from several chunks into columns for `encode`."""
    values: ColumnValues = {}
    for name in FIELDS:
        column = [each.column(name)[position] for each, position in rows]
        # Nested values decode as lists. Packing needs hashable tuples.
        values[name] = list(map(_frozen, column)) if name in NESTED_FIELDS else column
    return values


def select_rows(rows: Chunk, positions: Sequence[int]) -> ColumnValues:
    """Returns the columns of the rows at `positions`, for `encode`."""
    values: ColumnValues = {}
    for name in filter(rows.has, FIELDS):
        column = rows.uncached_column(name)
        selected = [column[each] for each in positions]
        values[name] = list(map(_frozen, selected)) if name in NESTED_FIELDS else selected
    return values


def merge_chunks(chunks: Sequence[Chunk]) -> Iterator[tuple[ColumnValues, int]]:
    """Merges chunks, yielding (columns, row count). It yields more than once only if a job id
    occurs twice, because ids are unique within a chunk."""
    ids = list(chain.from_iterable(each.ids for each in chunks))
    present = [name for name in FIELDS if any(each.has(name) for each in chunks)]
    combined: ColumnValues = {}
    for name in present:
        column = list(chain.from_iterable(each.uncached_column(name) for each in chunks))
        combined[name] = list(map(_frozen, column)) if name in NESTED_FIELDS else column
    for positions in _split_duplicates(ids):
        if len(positions) == len(ids) and all(map(lt, ids, ids[1:])):
            yield combined, len(ids)
        else:
            yield (
                {name: [combined[name][each] for each in positions] for name in present},
                len(positions),
            )


def _split_duplicates(ids: Sequence[int]) -> Iterator[list[int]]:
    """Splits the positions into as few lists as possible, each sorted by id and free of
    duplicates."""
    remaining = sorted(range(len(ids)), key=ids.__getitem__)
    while remaining:
        duplicates = [after for before, after in pairwise(remaining) if ids[before] == ids[after]]
        duplicate_set = set(duplicates)
        yield [each for each in remaining if each not in duplicate_set]
        remaining = duplicates


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
