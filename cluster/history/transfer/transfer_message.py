"""Defines and builds the checksummed messages in which nodes transfer history.

A message holds all jobs that finished in a range of the log, encoded as chunks, except for those
beyond the receiver's retention period. Its checksum is a digest of the content and the cluster id,
keyed with the cluster's secret if there is one. It keeps damaged messages and those from other
clusters out of the file.
"""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec

from cluster.history import schedule_runs, step_journals
from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk, gathered
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.record_types import HistoryError, PastEvent
from cluster.history.step_journals import StoredSteps
from cluster.history.transfer.gaps import LogPlace

ROWS_MAX = 2_000  # about ten milliseconds of work at either end
BYTES_MAX = 1 << 20  # of payloads, outputs, logs and steps; a single row may be larger
SEAL_BYTES = 32
PERSON = b"quorate-history"


class TransferMessageError(HistoryError):
    """A received message of history is invalid. None of it was written."""


class TransferMessage(msgspec.Struct, array_like=True, frozen=True):
    """The history rows after (`index`, `after_id`) through (`next_index`, `next_after_id`).

    `chunks` are (format, blob). The sender may have pruned jobs that finished before
    `kept_from_ms`. `steps` are the step journals of the rows' durable functions, which earlier
    releases neither send nor read.
    """

    index: int
    after_id: int
    next_index: int
    next_after_id: int
    rows: int
    kept_from_ms: int
    chunks: list[tuple[int, bytes]]
    events: list[PastEvent]
    steps: list[StoredSteps] = []

    @property
    def start(self) -> LogPlace:
        return LogPlace(self.index, self.after_id)

    @property
    def end(self) -> LogPlace:
        return LogPlace(self.next_index, self.next_after_id)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TransferMessage).decode


class TransferCodec:
    """Encodes messages with a digest that is specific to one cluster, and verifies that digest."""

    def __init__(self, cluster_id: str, secret: str | None) -> None:
        key = hashlib.sha256(secret.encode()).digest() if secret else b""
        self._digest = hashlib.blake2b(
            cluster_id.encode(), digest_size=SEAL_BYTES, key=key, person=PERSON
        )

    def close(self, message: TransferMessage) -> bytes:
        content = _encode(message)
        return self._of(content) + content

    def open(self, sealed: bytes) -> TransferMessage:
        """Verifies and decodes a message. Raises TransferMessageError unless its checksum shows
        that it is intact and from this cluster."""
        content = memoryview(sealed)[SEAL_BYTES:]
        if self._of(content) != sealed[:SEAL_BYTES]:
            raise TransferMessageError(
                "the batch of finished jobs that another node sent is damaged, or is another "
                "cluster's"
            )
        try:
            return _decode(content)
        except msgspec.MsgspecError as error:
            raise TransferMessageError(
                "the batch of finished jobs that another node sent is not understood by this "
                f"release: {error}"
            ) from error

    def _of(self, content: bytes | memoryview) -> bytes:
        digest = self._digest.copy()
        digest.update(content)
        return digest.digest()


# -- message builder -------------------------------------------------------------------------------
# Builds the next message (`TransferMessage`) of a history transfer to a peer. The message holds
# the next rows of this node's history in log order.
#
# Chunks are ordered by job id, so the chunks that overlap the next log entries are decoded and
# their rows sorted. `span_max`, the most entries that any chunk spans, limits the search for them.

CHUNKS_MAX = 512  # chunks examined to decide where a message ends

ReadChunk = Callable[[int], Chunk]
Pick = tuple[int, int, int, int]  # index, job id, which chunk, position in it


def build_message(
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
        chunks=list(_encode_chunks(chunks, taken)),
        events=[each for each in events if covers_all or schedule_runs.index_of(each) <= end.entry],
        steps=step_journals.stored(
            db, [job_id for _, job_id, _, _ in taken if job_id in step_bytes]
        ),
    )


def _reach(
    db: sqlite3.Connection, start: LogPlace, last_index: int, since_ms: int, span_max: int
) -> int:
    """Returns the last log entry to read for one transfer message: the one at which the chunks from
    `start` on reach the message's limit of rows, bytes or chunks. It is at most `last_index`."""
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
    """Returns the leading rows that fit into one transfer message, and at least one if there are
    any."""
    size_bytes = 0
    for taken, (_, job_id, number, position) in enumerate(rows[:ROWS_MAX]):
        payload, output, text = (
            chunks[number].column(name)[position] for name in ("payload", "output", "log")
        )
        size_bytes += len(payload) + len(output or b"") + len(text) + step_bytes.get(job_id, 0)
        if size_bytes > BYTES_MAX and taken:
            return rows[:taken]
    return rows[:ROWS_MAX]


def _encode_chunks(chunks: Sequence[Chunk], rows: Sequence[Pick]) -> Iterator[tuple[int, bytes]]:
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
