"""Inserts chunks into the history file within the caller's transaction.

The chunks come from the history writer, from peers, or from merging existing chunks.
"""

import sqlite3
import zlib
from collections.abc import Mapping, Sequence

from cluster.history import schedule_runs
from cluster.history.chunks import (
    chunk_codec,
    chunk_signatures_for_search,
    job_index,
    metadata_search_index,
)
from cluster.history.chunks.chunk_codec import FIELDS, Chunk, ColumnValues
from cluster.history.chunks.column_encodings import Column
from cluster.history.chunks.weighted_rows_for_aggregation import AGGREGATED_FIELDS, RARE_FIELDS
from cluster.history.job_rows_to_records import FinishedBatch

BAND_BITS = job_index.BAND_BITS
CHUNK_BYTES_MAX = 4 << 20  # encoded; larger ones are halved, so that a reader's memory is bounded
LABELS_CHARACTERS_MAX = 4096  # a chunk with more different labels than this is always read

STATUS_BITS = {"completed": 1, "failed": 2, "cancelled": 4, "skipped": 8}
OTHER_STATUS_BIT = 16
STATUSES_SQL = f"(statuses & ~{job_index.INDEXED_BIT})"


class ChunkInserter:
    """Inserts the chunks of one transaction. Call `done` before the commit."""

    def __init__(self, db: sqlite3.Connection, replaced: Sequence[int] = ()) -> None:
        """`replaced` are the chunks, not deleted yet, from which all inserted rows come."""
        self._db = db
        self._is_indexed = bool(replaced) and job_index.are_indexed(db, replaced)
        self._times: list[job_index.BandTimes] = []
        self.recent_chunks: dict[int, Chunk] = {}
        self._span_max = 0
        (self._last_chunk_id,) = db.execute(
            "SELECT max(chunk_last, (SELECT ifnull(max(id), 0) FROM chunk)) FROM progress"
        ).fetchone()

    @property
    def last_chunk_id(self) -> int:
        return int(self._last_chunk_id)

    def ended(self, batch: FinishedBatch, start: int, stop: int) -> None:
        """Encodes and inserts the jobs from `start` to `stop`, which must be in one band."""
        if stop - start > 1 and batch.cold_bytes(start, stop) > CHUNK_BYTES_MAX:
            self._insert_halves(batch, start, stop)  # before their values are read into memory
            return
        values = batch.values(start, stop)
        packed = chunk_codec.pack(values)
        encoded = chunk_codec.encode_packed(packed, stop - start)
        if len(encoded) > CHUNK_BYTES_MAX and stop - start > 1:
            self._insert_halves(batch, start, stop)
            return
        self._insert(values, *chunk_codec.compress_chunk(encoded))
        if (reduced := reduce_for_totals(packed, stop - start)) is not None:
            self.recent_chunks[self._last_chunk_id] = reduced

    def _insert_halves(self, batch: FinishedBatch, start: int, stop: int) -> None:
        middle = (start + stop) // 2
        self.ended(batch, start, middle)
        self.ended(batch, middle, stop)

    def insert_encoded(self, chunk: Chunk, format_code: int, blob: bytes) -> None:
        """Inserts an already encoded chunk. `chunk` is its decoded content."""
        names = ("job_id", "index", "finished_ms", "status", "queue", "name", "tags")
        values: ColumnValues = {name: chunk.column(name) for name in names}
        for name in filter(chunk.has, ("created_ms", *job_index.TERM_FIELDS)):
            values[name] = chunk.column(name)
        self._insert(values, format_code, blob)
        schedules = chunk.column("schedule_id")
        if any(schedules):
            runs = zip(
                chunk.ids,
                schedules,
                chunk.column("nominal_ms"),
                chunk.column("finished_ms"),
                strict=True,
            )
            schedule_runs.write(self._db, [run for run in runs if run[1]], ())

    def insert_merged(self, values: ColumnValues, format_code: int, blob: bytes) -> None:
        """Inserts a chunk of existing rows, which are already in the schedule index and the
        totals."""
        values = _with_defaults(values)
        self._insert(values, format_code, blob)
        self._db.execute("INSERT INTO counted VALUES (?)", (self._last_chunk_id,))
        count = len(values["job_id"])
        columns = (values[name] for name in ("status", "queue", "name", "tags"))
        signature = chunk_signatures_for_search.compute(
            *(each if len(each) == count else [*each] * count for each in columns)
        )
        if signature is not None:
            chunk_signatures_for_search.write(self._db, [(self._last_chunk_id, signature)])

    def reinsert(
        self, values: ColumnValues, format_code: int, blob: bytes, *, is_counted: bool
    ) -> None:
        """Inserts the remaining rows of a chunk that this transaction deleted."""
        if is_counted:
            self.insert_merged(values, format_code, blob)
        else:
            self._insert(_with_defaults(values), format_code, blob)

    def done(self, index_last: int = 0, complete_to: int | None = None) -> None:
        """Updates the `progress` table for the inserted chunks."""
        if self._times:
            job_index.write_times(self._db, self._times)
        extra_sql, arguments = "", [self._last_chunk_id, self._span_max]
        if complete_to is not None:
            extra_sql = ", index_last = max(index_last, ?), complete_to = max(complete_to, ?)"
            arguments += [index_last, complete_to]
        self._db.execute(
            f"UPDATE progress SET chunk_last = ?, span_max = max(span_max, ?){extra_sql}", arguments
        )

    def _insert(self, values: ColumnValues, format_code: int, blob: bytes) -> None:
        ids, indexes = values["job_id"], values["index"]
        first_index, last_index = min(indexes), max(indexes)
        self._last_chunk_id += 1
        statuses, labels = _summary(values)
        if self._is_indexed or not any(any(values.get(name, ())) for name in job_index.TERM_FIELDS):
            statuses |= job_index.INDEXED_BIT
            self._times.append(job_index.times_of(values))
        self._span_max = max(self._span_max, last_index - first_index)
        self._db.execute(
            "INSERT INTO chunk (id, band, first_id, last_id, finished_ms, statuses, labels, rows,"
            " form, first_index, last_index, jobs, sum)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                self._last_chunk_id,
                ids[0] >> BAND_BITS,
                ids[0],
                ids[-1],
                max(values["finished_ms"]),
                statuses,
                labels,
                blob,
                format_code,
                first_index,
                last_index,
                len(ids),
                zlib.crc32(blob),
            ),
        )
        if "notes" in values:
            metadata_search_index.write(self._db, self._last_chunk_id, values["notes"])


def _with_defaults(values: ColumnValues) -> ColumnValues:
    """Fills in the defaults of the omitted columns that a chunk's summary needs."""
    defaults: ColumnValues = {"queue": ["default"], "tags": [()], "finished_ms": [0]}
    return defaults | values


def _summary(values: ColumnValues) -> tuple[int, str | None]:
    """Returns the summary by which a search can skip a chunk: its jobs' statuses as a bit mask, and
    their queues, task names and tags as one text (None if it is too long)."""
    statuses = 0
    for status in set(values["status"]):
        statuses |= STATUS_BITS.get(status, OTHER_STATUS_BIT)
    labels = {f"q={queue}" for queue in set(values["queue"])}
    labels |= {f"n={name}" for name in set(values["name"])}
    labels |= {f"t={tag}" for tags in set(map(tuple, values["tags"])) for tag in tags}
    text = "\n" + "\n".join(sorted(labels)) + "\n"
    return statuses, (text if len(text) <= LABELS_CHARACTERS_MAX else None)


# -- written chunk cache ---------------------------------------------------------------------------
# Caches recently written chunks, so that totals and signatures need not read them from the file.
#
# Only the needed columns of homogeneous chunks are kept, which takes little memory.

RECENT_CHUNKS_MAX = 2_048
RUNS_MAX = 64

_RARE_POSITIONS = [FIELDS.index(name) for name in RARE_FIELDS]


def reduce_for_totals(packed: list[Column | None], count: int) -> Chunk | None:
    """Returns a reduced copy of a chunk with only the columns that the hourly and daily totals
    need, to keep in memory until it is aggregated. Returns None if its rows vary too much or use
    rare fields."""
    packed = [*packed, *[None] * (len(FIELDS) - len(packed))]
    if any(packed[position] is not None for position in _RARE_POSITIONS):
        return None
    needed = [
        each if name in AGGREGATED_FIELDS else None
        for name, each in zip(FIELDS, packed, strict=True)
    ]
    reduced = Chunk(count, needed)
    return reduced if len(reduced.run_ends(AGGREGATED_FIELDS)) <= RUNS_MAX else None


class RecentChunks:
    """Recently written chunks by id. The writer thread adds them; the maintenance thread takes
    them."""

    def __init__(self) -> None:
        self._chunks: dict[int, Chunk] = {}

    def __len__(self) -> int:
        return len(self._chunks)

    def add(self, written: Mapping[int, Chunk]) -> None:
        """Adds chunks after their transaction has committed, evicting the oldest beyond the
        limit."""
        self._chunks |= written
        for oldest in [*self._chunks][:-RECENT_CHUNKS_MAX]:
            self._chunks.pop(oldest, None)

    def take(self, chunk_id: int) -> Chunk | None:
        return self._chunks.pop(chunk_id, None)

    def clear(self) -> None:
        """Empties the cache, for use when the file has been replaced."""
        self._chunks.clear()
