"""Builds the next message (`TransferMessage`) of a history transfer to a peer. The message holds
the next rows of this node's history in log order.

Chunks are ordered by job id, so the chunks that overlap the next log entries are decoded and their
rows sorted. `span_max`, the most entries that any chunk spans, limits the search for them.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence

from cluster.history import schedule_runs, step_journals
from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk, gathered
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.transfer.gaps import LogPlace
from cluster.history.transfer.transfer_message import BYTES_MAX, ROWS_MAX, TransferMessage

CHUNKS_MAX = 512  # chunks examined to decide where a message ends

ReadChunk = Callable[[int], Chunk]
Pick = tuple[int, int, int, int]  # index, job id, which chunk, position in it


def cut(
    db: sqlite3.Connection, read_chunk: ReadChunk, start: LogPlace, last_index: int, since_ms: int
) -> TransferMessage:
    """Returns a message with the next rows after `start`, up to entry `last_index` at most, that
    finished at or after `since_ms`. The caller must ensure that this range has no gap."""
    span_max, pruned_ms = db.execute("SELECT span_max, pruned_ms FROM progress").fetchone()
    reach = _reach(db, start, last_index, since_ms, span_max)
    # a partly sent entry's events were already sent
    first_index = start.entry + bool(start.after_id)
    reach, events = schedule_runs.events_between(db, first_index, reach, since_ms)
    found = db.execute(
        "SELECT id FROM chunk WHERE last_index BETWEEN ? AND ? AND first_index <= ?"
        " AND finished_ms >= ? ORDER BY id",
        (start.entry, reach + span_max, reach, since_ms),
    ).fetchall()
    chunks = [read_chunk(chunk_id) for (chunk_id,) in found]
    rows = sorted(_picks(chunks, start, reach, since_ms))
    step_bytes = step_journals.sizes(db, [job_id for _, job_id, _, _ in rows[:ROWS_MAX]])
    taken = _fitting(chunks, rows, step_bytes)
    covers_all = len(taken) == len(rows)
    end = LogPlace(reach + 1) if covers_all else LogPlace(*taken[-1][:2])
    return TransferMessage(
        *start,
        *end,
        rows=len(taken),
        kept_from_ms=pruned_ms,
        chunks=list(_packed(chunks, taken)),
        events=[each for each in events if covers_all or schedule_runs.index_of(each) <= end.entry],
        steps=step_journals.stored(
            db, [job_id for _, job_id, _, _ in taken if job_id in step_bytes]
        ),
    )


def _reach(
    db: sqlite3.Connection, start: LogPlace, last_index: int, since_ms: int, span_max: int
) -> int:
    """Returns the log entry up to which the chunks hold at least enough rows for one piece."""
    found = db.execute(
        "SELECT last_index, jobs, length(rows) FROM chunk WHERE last_index BETWEEN ? AND ?"
        " AND first_index <= ? AND finished_ms >= ? ORDER BY last_index LIMIT ?",
        (start.entry, last_index + span_max, last_index, since_ms, CHUNKS_MAX),
    ).fetchall()
    rows = size_bytes = 0
    for chunk_last, jobs, blob_bytes in found:
        rows += jobs
        size_bytes += blob_bytes
        if rows >= ROWS_MAX or size_bytes >= BYTES_MAX:
            return min(int(chunk_last), last_index)
    return last_index if len(found) < CHUNKS_MAX else min(int(found[-1][0]), last_index)


def _picks(
    chunks: Sequence[Chunk], start: LogPlace, last_index: int, since_ms: int
) -> Iterator[Pick]:
    for number, rows in enumerate(chunks):
        finished = rows.column("finished_ms")
        for position, key in enumerate(zip(rows.indexes, rows.ids, strict=True)):
            if start < key and key[0] <= last_index and finished[position] >= since_ms:
                yield *key, number, position


def _fitting(
    chunks: Sequence[Chunk], rows: Sequence[Pick], step_bytes: Mapping[int, int]
) -> Sequence[Pick]:
    """Returns the leading rows that fit into one piece, and at least one if there are any."""
    size_bytes = 0
    for taken, (_, job_id, number, position) in enumerate(rows[:ROWS_MAX]):
        payload, output, text = (
            chunks[number].column(name)[position] for name in ("payload", "output", "log")
        )
        size_bytes += len(payload) + len(output or b"") + len(text) + step_bytes.get(job_id, 0)
        if size_bytes > BYTES_MAX and taken:
            return rows[:taken]
    return rows[:ROWS_MAX]


def _packed(chunks: Sequence[Chunk], rows: Sequence[Pick]) -> Iterator[tuple[int, bytes]]:
    """Encodes the rows as chunks, each with one band and no duplicate job id."""
    groups: dict[tuple[int, int], list[Pick]] = {}
    times: dict[int, int] = {}
    for row in rows:
        job_id = row[1]
        times[job_id] = times.get(job_id, 0) + 1
        groups.setdefault((job_id >> BAND_BITS, times[job_id]), []).append(row)
    for group in groups.values():
        group.sort(key=lambda row: row[1])
        values = gathered([(chunks[number], position) for _, _, number, position in group])
        yield chunk_codec.compressed(chunk_codec.encode(values, len(group)))
