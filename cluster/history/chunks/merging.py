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
from cluster.history.chunks.inserts import ChunkInserter
from cluster.history.chunks.job_index_upkeep import index_next_chunks
from cluster.history.schema import transaction
from cluster.history.sqlite_store import HistoryDatabase

SMALL_ROWS = 512  # chunks with this many rows are not merged
SMALL_BYTES = 64 << 10  # nor are chunks with a blob this large
MERGED_ROWS_MAX = 1024
MERGED_BYTES_MAX = 1 << 20  # uncompressed; checked after reading each chunk
CHUNKS_PER_STEP = 64  # in one step: about a millisecond of work
STRETCH_ROWS = 32_768  # the most jobs that a node must scan to answer one request from a peer
SPAN_MS_MAX = 6 * 3_600_000
# SQLite reads a whole blob to reach the column `jobs`, so a large chunk gets an upper bound.
JOBS_SQL = f"CASE WHEN length(rows) < {SMALL_BYTES} THEN jobs ELSE last_id - first_id + 1 END"
INDEX_MAX = (1 << 63) - 1


class MergePass(NamedTuple):
    """The settings of one merge pass. `column` names the `progress` column with its last log
    index."""

    column: str
    chunks_max: int  # per log range
    group_min: int  # fewest chunks of one band that are worth merging


FIRST_PASS = MergePass("merged_to", 512, 4)
SECOND_PASS = MergePass("packed_to", STRETCH_ROWS, 2)


class MergeCandidate(NamedTuple):
    first_id: int
    chunk_id: int
    jobs: int


LoadedChunks = list[tuple[int, Chunk]]  # with their chunk ids


class ChunkMerger:
    """Adds new chunks to the hourly and daily totals and to the search index, and merges small
    chunks. It works in steps and holds no lock between them, so the file may change."""

    def __init__(self, reader: HistoryDatabase, writer: HistoryDatabase, span_ms: int) -> None:
        """Sets up merging. `span_ms` is the largest difference between finish times within a merged
        chunk."""
        self._reader = reader
        self._writer = writer
        self.span_ms = span_ms
        self.chunks_merged = 0
        # `steps` indexes one batch, so that a long backlog does not hold up the other work.
        self.has_unindexed = False

    def steps(self) -> Iterator[None]:
        """Yields after each step until no work is left. May raise HistoryError and
        sqlite3.Error."""
        yield from self.update_totals()
        yield from self._update_index()
        self.has_unindexed = yield from index_next_chunks(self._reader, self._writer)
        for merge_pass in (FIRST_PASS, SECOND_PASS):
            while log_range := self._next_range(merge_pass):
                yield
                yield from self.update_totals()  # count the chunks before merging replaces them
                for group in self._groups(merge_pass, *log_range):
                    yield from self._merge(group)
                with self._writer.lock, transaction(self._writer.db):
                    self._writer.db.execute(
                        f"UPDATE progress SET {merge_pass.column} = ?", log_range[1:]
                    )

    def update_totals(self) -> Iterator[None]:
        totals = hourly_and_daily_totals.TotalsAggregator(
            self._reader.db, self._reader.chunk, self._writer.recent_chunks.take
        )
        for batch in totals.steps():
            if batch is not None:
                with self._writer.lock, transaction(self._writer.db):
                    hourly_and_daily_totals.write_totals(self._writer.db, *batch)
            yield

    def _update_index(self) -> Iterator[None]:
        while postings := inverted_index.pending_postings(self._reader.db):
            with self._writer.lock, transaction(self._writer.db):
                inverted_index.write_postings(self._writer.db, *postings)
            yield

    def _next_range(self, merge_pass: MergePass) -> tuple[int, int] | None:
        """Returns the next log range (after, last) that is large or old enough to merge, if any."""
        db = self._reader.db
        merged_to, after = db.execute(
            f"SELECT merged_to, {merge_pass.column} FROM progress"
        ).fetchone()
        last = merged_to if merge_pass is SECOND_PASS else INDEX_MAX
        window_sql = (
            "(SELECT last_index, finished_ms, sum(jobs) OVER before AS jobs,"
            " row_number() OVER before AS chunks, first_value(finished_ms) OVER before AS first_ms"
            f" FROM (SELECT last_index, finished_ms, {JOBS_SQL} AS jobs FROM chunk"
            " WHERE last_index > ? AND last_index <= ? ORDER BY last_index LIMIT ?)"
            " WINDOW before AS (ORDER BY last_index ROWS UNBOUNDED PRECEDING))"
        )
        arguments = (after, last, merge_pass.chunks_max)
        end_index, too_late_index = db.execute(
            "SELECT min(CASE WHEN jobs >= ? OR chunks >= ? THEN last_index END),"
            f" min(CASE WHEN finished_ms > first_ms + ? THEN last_index END) FROM {window_sql}",
            # a pass measures from the last finish time in a range's first chunk
            (STRETCH_ROWS, merge_pass.chunks_max, self.span_ms // 2, *arguments),
        ).fetchone()
        if too_late_index is not None and (end_index is None or too_late_index <= end_index):
            (previous_index,) = db.execute(
                "SELECT max(last_index) FROM chunk WHERE last_index > ? AND last_index < ?",
                (after, too_late_index),
            ).fetchone()
            end_index = too_late_index if previous_index is None else previous_index
        return None if end_index is None else (after, end_index)

    def _groups(self, merge_pass: MergePass, after: int, last: int) -> list[list[MergeCandidate]]:
        """Returns the small chunks in a log range, grouped by band, for bands with enough of
        them."""
        rows = self._reader.db.execute(
            "SELECT group_concat(first_id || ' ' || id || ' ' || jobs)"
            " FROM chunk INDEXED BY chunk_place"
            " WHERE last_index > ? AND last_index <= ? AND length(rows) < ? AND jobs < ?"
            " GROUP BY band HAVING count(*) >= ?",
            (after, last, SMALL_BYTES, SMALL_ROWS, merge_pass.group_min),
        ).fetchall()
        return [
            sorted(MergeCandidate(*map(int, each.split())) for each in group_text.split(","))
            for (group_text,) in rows
        ]

    def _merge(self, candidates: Sequence[MergeCandidate]) -> Iterator[None]:
        """Merges chunks of one band into as few as the size limits allow."""
        loaded: LoadedChunks = []
        rows = size_bytes = 0
        for start in range(0, len(candidates), CHUNKS_PER_STEP):
            batch = candidates[start : start + CHUNKS_PER_STEP]
            blobs = self._read([each.chunk_id for each in batch])
            for _, chunk_id, jobs in batch:
                chunk = _try_decode(*blobs[chunk_id]) if chunk_id in blobs else None
                if chunk is None:
                    continue
                if (
                    rows + jobs > MERGED_ROWS_MAX
                    or size_bytes + chunk.data_bytes > MERGED_BYTES_MAX
                ):
                    self._replace(loaded)
                    yield
                    loaded, rows, size_bytes = [], 0, 0
                loaded.append((chunk_id, chunk))
                rows += jobs
                size_bytes += chunk.data_bytes
            yield
        self._replace(loaded)
        yield

    def _read(self, chunk_ids: Sequence[int]) -> dict[int, tuple[int, bytes]]:
        """Returns the format and blob of each of these chunks that still exists and is
        undamaged."""
        (text,) = self._reader.db.execute(
            "SELECT group_concat(id || ' ' || form || ' ' || sum || ' ' || hex(rows)) FROM chunk"
            " WHERE id IN (SELECT value FROM json_each(?))",
            (json.dumps(chunk_ids),),
        ).fetchone()
        blobs = {}
        for each in text.split(",") if text else ():
            chunk_id, format_code, checksum, blob_hex = each.split(" ")
            blob = bytes.fromhex(blob_hex)
            if zlib.crc32(blob) == int(checksum):
                blobs[int(chunk_id)] = (int(format_code), blob)
        return blobs

    def _replace(self, old: LoadedChunks) -> None:
        """Replaces several chunks with one, or with more if a job id occurs repeatedly."""
        if len(old) < 2:
            return
        merged_columns = list(chunk_codec.merge_chunks([chunk for _, chunk in old]))
        if len(merged_columns) >= len(old):
            return
        new = [
            (values, *chunk_codec.compress_chunk(chunk_codec.encode(values, count)))
            for values, count in merged_columns
        ]
        chunk_ids = json.dumps([chunk_id for chunk_id, _ in old])
        db = self._writer.db
        with suppress(_ChangedError), self._writer.lock, transaction(db):
            inserts = ChunkInserter(db, [chunk_id for chunk_id, _ in old])  # before deleting
            deleted = db.execute(
                "DELETE FROM chunk WHERE id IN (SELECT value FROM json_each(?))", (chunk_ids,)
            )
            if deleted.rowcount != len(old):
                raise _ChangedError
            for values, format_code, blob in new:
                inserts.insert_merged(values, format_code, blob)
            inserts.done()
            self.chunks_merged += len(old)


class _ChangedError(Exception):
    """A chunk has been pruned or set aside since it was read."""


def _try_decode(format_code: int, blob: bytes) -> Chunk | None:
    """Decodes a chunk. Returns None if it is damaged or has fields from a later release."""
    try:
        chunk = Chunk.decode(format_code, blob)
    except zlib.error, msgspec.MsgspecError, ValueError:
        return None
    return chunk if chunk.has_all_fields else None


def restart_passes(db: sqlite3.Connection) -> None:
    """Resets the progress of compaction in the open transaction, so that chunks of older log
    entries that have arrived late are merged too."""
    db.execute("UPDATE progress SET merged_to = 0, packed_to = 0")
