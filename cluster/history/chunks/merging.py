"""Compaction: merges the small chunks that a low job rate produces.

Two passes go through the file in log order, and each stores its progress. The first takes a few
hundred chunks at a time, soon after they are written. The second takes many more, to combine jobs
of one band that finished far apart. Only chunks of the same band, nearby log entries and similar
age are merged, so that a peer's request still touches few chunks and old jobs expire on time.

Chunks are replaced in one transaction, so readers and crash recovery see either the old chunks or
the new one. Reading and packing happen beforehand on a read connection, so the writer waits only
for the replacement. Statements return few rows, because sqlite3 releases the GIL for each row and
is slow to regain it next to a busy event loop.
"""

from __future__ import annotations

import json
import sqlite3
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from cluster.history import hourly_and_daily_totals
from cluster.history.chunks import chunk_codec, inverted_index
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import Inserts
from cluster.history.schema import transaction
from cluster.history.sqlite_store import Store

SMALL_ROWS = 512  # chunks with this many rows are not merged
SMALL_BYTES = 64 << 10  # nor are chunks with a blob this large
MERGED_ROWS_MAX = 1024
MERGED_BYTES_MAX = 1 << 20  # uncompressed; checked after reading each chunk
READ_CHUNKS = 64  # in one step: about a millisecond of work
STRETCH_ROWS = 32_768  # the most jobs that a node must scan to answer one request from a peer
SPAN_MS_MAX = 6 * 3_600_000
INDEX_MAX = (1 << 63) - 1


class MergePass(NamedTuple):
    """The settings of one merge pass. `column` names the `progress` column with its last log
    index."""

    column: str
    chunks_max: int  # per log range
    group_min: int  # fewest chunks of one band that are worth merging


FIRST = MergePass("merged_to", 512, 4)
SECOND = MergePass("packed_to", STRETCH_ROWS, 2)


class Outline(NamedTuple):
    first_id: int
    chunk_id: int
    jobs: int


Gathered = list[tuple[int, Chunk]]  # with their chunk ids


class Merger:
    """Adds new chunks to the hourly and daily totals and to the search index, and merges small
    chunks. It works in steps and holds no lock between them, so the file may change."""

    def __init__(self, reader: Store, writer: Store, span_ms: int) -> None:
        """Sets up merging. `span_ms` is the largest difference between finish times within a merged
        chunk."""
        self._reader = reader
        self._writer = writer
        # a pass measures from the last finish time in a range's first chunk
        self._span_ms = span_ms // 2
        self._totals = hourly_and_daily_totals.TotalsAggregator(
            reader.db, reader.chunk, writer.fresh.take
        )
        self.chunks_merged = 0

    def steps(self) -> Iterator[None]:
        """Yields after each step until no work is left. May raise HistoryError and
        sqlite3.Error."""
        yield from self._count()
        yield from self._post()
        for each in (FIRST, SECOND):
            while log_range := self._next_range(each):
                yield
                yield from self._count()  # count the chunks before merging replaces them
                for group in self._groups(each, *log_range):
                    yield from self._merge(group)
                with self._writer.lock, transaction(self._writer.db):
                    self._writer.db.execute(f"UPDATE progress SET {each.column} = ?", log_range[1:])

    def _count(self) -> Iterator[None]:
        for found in self._totals.steps():
            if found is not None:
                with self._writer.lock, transaction(self._writer.db):
                    hourly_and_daily_totals.write_totals(self._writer.db, *found)
            yield

    def _post(self) -> Iterator[None]:
        while found := inverted_index.unposted(self._reader.db):
            with self._writer.lock, transaction(self._writer.db):
                inverted_index.post(self._writer.db, *found)
            yield

    def _next_range(self, which: MergePass) -> tuple[int, int] | None:
        """Returns the next log range (after, last) that is large or old enough to merge, if any."""
        db = self._reader.db
        merged_to, after = db.execute(f"SELECT merged_to, {which.column} FROM progress").fetchone()
        last = merged_to if which is SECOND else INDEX_MAX
        counted = (
            "(SELECT last_index, finished_ms, sum(jobs) OVER before AS jobs,"
            " row_number() OVER before AS chunks, first_value(finished_ms) OVER before AS first_ms"
            " FROM (SELECT last_index, finished_ms, jobs FROM chunk"
            " WHERE last_index > ? AND last_index <= ? ORDER BY last_index LIMIT ?)"
            " WINDOW before AS (ORDER BY last_index ROWS UNBOUNDED PRECEDING))"
        )
        arguments = (after, last, which.chunks_max)
        full, late = db.execute(
            "SELECT min(CASE WHEN jobs >= ? OR chunks >= ? THEN last_index END),"
            f" min(CASE WHEN finished_ms > first_ms + ? THEN last_index END) FROM {counted}",
            (STRETCH_ROWS, which.chunks_max, self._span_ms, *arguments),
        ).fetchone()
        if late is not None and (full is None or late <= full):
            (before,) = db.execute(
                "SELECT max(last_index) FROM chunk WHERE last_index > ? AND last_index < ?",
                (after, late),
            ).fetchone()
            full = late if before is None else before
        return None if full is None else (after, full)

    def _groups(self, which: MergePass, after: int, last: int) -> list[list[Outline]]:
        """Returns the small chunks in a log range, grouped by band, for bands with enough of
        them."""
        found = self._reader.db.execute(
            "SELECT group_concat(first_id || ' ' || id || ' ' || jobs)"
            " FROM chunk INDEXED BY chunk_place"
            " WHERE last_index > ? AND last_index <= ? AND jobs < ? AND length(rows) < ?"
            " GROUP BY band HAVING count(*) >= ?",
            (after, last, SMALL_ROWS, SMALL_BYTES, which.group_min),
        ).fetchall()
        return [sorted(Outline(*map(int, each.split())) for each in t.split(",")) for (t,) in found]

    def _merge(self, outlines: Sequence[Outline]) -> Iterator[None]:
        """Merges chunks of one band into as few as the size limits allow."""
        gathered: Gathered = []
        rows = size_bytes = 0
        for start in range(0, len(outlines), READ_CHUNKS):
            part = outlines[start : start + READ_CHUNKS]
            blobs = self._read([each.chunk_id for each in part])
            for _, chunk_id, jobs in part:
                read = _decoded(*blobs[chunk_id]) if chunk_id in blobs else None
                if read is None:
                    continue
                if rows + jobs > MERGED_ROWS_MAX or size_bytes + read.data_bytes > MERGED_BYTES_MAX:
                    self._replace(gathered)
                    yield
                    gathered, rows, size_bytes = [], 0, 0
                gathered.append((chunk_id, read))
                rows += jobs
                size_bytes += read.data_bytes
            yield
        self._replace(gathered)
        yield

    def _read(self, chunk_ids: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        """Returns the format and blob of each of these chunks that still exists and is
        undamaged."""
        (text,) = self._reader.db.execute(
            "SELECT group_concat(id || ' ' || form || ' ' || sum || ' ' || hex(rows)) FROM chunk"
            " WHERE id IN (SELECT value FROM json_each(?))",
            (json.dumps(chunk_ids),),
        ).fetchone()
        found = {}
        for each in text.split(",") if text else ():
            chunk_id, form, expected, digits = each.split(" ")
            blob = bytes.fromhex(digits)
            if zlib.crc32(blob) == int(expected):
                found[int(chunk_id)] = (int(form), blob)
        return found

    def _replace(self, old: Gathered) -> None:
        """Replaces several chunks with one, or with more if a job id occurs repeatedly."""
        if len(old) < 2:
            return
        merged_columns = list(chunk_codec.merged([read for _, read in old]))
        if len(merged_columns) >= len(old):
            return
        new = [
            (values, *chunk_codec.compressed(chunk_codec.encode(values, count)))
            for values, count in merged_columns
        ]
        chunk_ids = json.dumps([chunk_id for chunk_id, _ in old])
        db = self._writer.db
        with suppress(_ChangedError), self._writer.lock, transaction(db):
            inserts = Inserts(db)  # read the highest chunk id before deleting
            gone = db.execute(
                "DELETE FROM chunk WHERE id IN (SELECT value FROM json_each(?))", (chunk_ids,)
            )
            if gone.rowcount != len(old):
                raise _ChangedError
            for values, form, blob in new:
                inserts.merged(values, form, blob)
            inserts.done()
            self.chunks_merged += len(old)


class _ChangedError(Exception):
    """A chunk has been pruned or set aside since it was read."""


def _decoded(form: int, blob: bytes) -> Chunk | None:
    """Decodes a chunk. Returns None if it is damaged or has fields from a later release."""
    try:
        read = Chunk.decode(form, blob)
    except (zlib.error, msgspec.MsgspecError, ValueError):
        return None
    return read if read.has_all_fields else None


def restart_passes(db: sqlite3.Connection) -> None:
    """Resets the progress of compaction in the open transaction, so that chunks of older log
    entries that have arrived late are merged too."""
    db.execute("UPDATE progress SET merged_to = 0, packed_to = 0")
