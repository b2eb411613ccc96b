"""Defines and builds the checksummed messages in which nodes transfer history.

A message holds all jobs that finished in a range of the log, encoded as chunks, except for those
beyond the receiver's retention period. Its checksum is a digest of the content and the cluster id,
keyed with the cluster's secret if there is one. It keeps damaged messages and those from other
clusters out of the file.
"""

import hashlib
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from cluster.history import schedule_runs, step_journals
from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk, gather_columns
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.record_types import HistoryError, ScheduleEventRecord
from cluster.history.retention.policy import Dropped
from cluster.history.step_journals import Buffer, JournalCopies, StoredSteps
from cluster.history.transfer.gaps import LogCursor

ROWS_MAX = 2_000  # about ten milliseconds of work at either end
BYTES_MAX = 1 << 20  # of payloads, outputs, logs and steps; a single row may be larger
DIGEST_BYTES = 32
DIGEST_PERSONALIZATION = b"quorate-history"


class TransferMessageError(HistoryError):
    """A received message of history is invalid. None of it was written."""


class TransferMessage(msgspec.Struct, array_like=True, frozen=True):
    """The history rows after (`index`, `after_id`) through (`next_index`, `next_after_id`).

    `chunks` are (format, blob). The sender may have pruned jobs that finished before
    `kept_from_ms`. `steps` are the step journals of the rows' durable functions. `dropped` is what
    the sender dropped for space.
    """

    index: int
    after_id: int
    next_index: int
    next_after_id: int
    rows: int
    kept_from_ms: int
    chunks: list[tuple[int, bytes]]
    events: list[ScheduleEventRecord]
    steps: list[StoredSteps] = []
    dropped: tuple[int, int] = (0, 0)

    @property
    def start(self) -> LogCursor:
        return LogCursor(self.index, self.after_id)

    @property
    def end(self) -> LogCursor:
        return LogCursor(self.next_index, self.next_after_id)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(TransferMessage).decode


class TransferCodec:
    """Encodes messages with a digest that is specific to one cluster, and verifies that digest."""

    def __init__(
        self, cluster_id: str, secret: str | None, accepted_secret: str | None = None
    ) -> None:
        self._accepted = TransferCodec(cluster_id, accepted_secret) if accepted_secret else None
        key = hashlib.sha256(secret.encode()).digest() if secret else b""
        self._digest = hashlib.blake2b(
            cluster_id.encode(), digest_size=DIGEST_BYTES, key=key, person=DIGEST_PERSONALIZATION
        )

    def close(self, message: TransferMessage) -> list[Buffer]:
        """Returns the encoded message in parts. A large journal is the only one in its message, so
        it suffices not to copy the last journal."""
        if not message.steps:
            content = _encode(message)
            return [self._digest_of(content), content]
        *others, last = message.steps
        outline = _encode(replace(message, steps=[*others, last.emptied()]))
        parts = last.inserted_into(outline, tail=_encode(message.dropped))
        return [self._digest_of(*parts), *parts]

    def open(self, encoded: Buffer) -> TransferMessage:
        """Verifies and decodes a message. Raises TransferMessageError unless its checksum shows
        that it is intact and from this cluster."""
        content = memoryview(encoded)[DIGEST_BYTES:]
        if self._digest_of(content) != encoded[:DIGEST_BYTES]:
            if self._accepted is not None:
                return self._accepted.open(encoded)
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

    def _digest_of(self, *parts: Buffer) -> bytes:
        digest = self._digest.copy()
        for part in parts:
            digest.update(part)
        return digest.digest()


# -- message builder -------------------------------------------------------------------------------
# Builds the next message (`TransferMessage`) of a history transfer to a peer. The message holds
# the next rows of this node's history in log order.
#
# Chunks are ordered by job id, so the chunks that overlap the next log entries are decoded and
# their rows sorted. `span_max`, the most entries that any chunk spans, limits the search for them.

CHUNKS_MAX = 512  # chunks examined to decide where a message ends

ReadChunk = Callable[[int], Chunk]
RowRef = tuple[int, int, int, int]  # index, job id, which chunk, position in it


def build_message(
    db: sqlite3.Connection,
    read_chunk: ReadChunk,
    start: LogCursor,
    last_index: int,
    since_ms: int,
    copies: JournalCopies,
) -> TransferMessage:
    """Returns a message with the next rows after `start`, up to entry `last_index` at most, that
    finished at or after `since_ms`. The caller must ensure that this range has no gap."""
    span_max, pruned_ms = db.execute("SELECT span_max, pruned_ms FROM progress").fetchone()
    end_index = _end_index(db, start, last_index, since_ms, span_max)
    # a partly sent entry's events were already sent
    first_index = start.entry + bool(start.after_id)
    end_index, events = schedule_runs.events_between(db, first_index, end_index, since_ms)
    chunk_ids = db.execute(
        "SELECT id FROM chunk WHERE last_index BETWEEN ? AND ? AND first_index <= ?"
        " AND finished_ms >= ? ORDER BY id",
        (start.entry, end_index + span_max, end_index, since_ms),
    ).fetchall()
    chunks = [read_chunk(chunk_id) for (chunk_id,) in chunk_ids]
    rows = sorted(_row_refs(chunks, start, end_index, since_ms))
    step_bytes = step_journals.sizes(db, [job_id for _, job_id, _, _ in rows[:ROWS_MAX]])
    selected = _rows_that_fit(chunks, rows, step_bytes)
    covers_all = len(selected) == len(rows)
    end = LogCursor(end_index + 1) if covers_all else LogCursor(*selected[-1][:2])
    return TransferMessage(
        *start,
        *end,
        rows=len(selected),
        kept_from_ms=pruned_ms,
        dropped=Dropped.read(db),
        chunks=list(_encode_chunks(chunks, selected)),
        events=[each for each in events if covers_all or schedule_runs.index_of(each) <= end.entry],
        steps=step_journals.read_stored(
            db, [job_id for _, job_id, _, _ in selected if job_id in step_bytes], copies
        ),
    )


def _end_index(
    db: sqlite3.Connection, start: LogCursor, last_index: int, since_ms: int, span_max: int
) -> int:
    """Returns the last log entry to read for one transfer message: the one at which the chunks from
    `start` on reach the message's limit of rows, bytes or chunks. It is at most `last_index`."""
    chunks = db.execute(
        "SELECT last_index, jobs, length(rows) FROM chunk WHERE last_index BETWEEN ? AND ?"
        " AND first_index <= ? AND finished_ms >= ? ORDER BY last_index LIMIT ?",
        (start.entry, last_index + span_max, last_index, since_ms, CHUNKS_MAX),
    ).fetchall()
    rows = size_bytes = 0
    for chunk_last, jobs, blob_bytes in chunks:
        rows += jobs
        size_bytes += blob_bytes
        if rows >= ROWS_MAX or size_bytes >= BYTES_MAX:
            return min(int(chunk_last), last_index)
    return last_index if len(chunks) < CHUNKS_MAX else min(int(chunks[-1][0]), last_index)


def _row_refs(
    chunks: Sequence[Chunk], start: LogCursor, last_index: int, since_ms: int
) -> Iterator[RowRef]:
    for chunk_number, chunk in enumerate(chunks):
        finished = chunk.column("finished_ms")
        for position, key in enumerate(zip(chunk.indexes, chunk.ids, strict=True)):
            if start < key and key[0] <= last_index and finished[position] >= since_ms:
                yield *key, chunk_number, position


def _rows_that_fit(
    chunks: Sequence[Chunk], rows: Sequence[RowRef], step_bytes: Mapping[int, int]
) -> Sequence[RowRef]:
    """Returns the leading rows that fit into one transfer message, and at least one if there are
    any."""
    size_bytes = 0
    for count, (_, job_id, chunk_number, position) in enumerate(rows[:ROWS_MAX]):
        payload, output, text = (
            chunks[chunk_number].column(name)[position] for name in ("payload", "output", "log")
        )
        size_bytes += len(payload) + len(output or b"") + len(text) + step_bytes.get(job_id, 0)
        if size_bytes > BYTES_MAX and count:
            return rows[:count]
    return rows[:ROWS_MAX]


def _encode_chunks(chunks: Sequence[Chunk], rows: Sequence[RowRef]) -> Iterator[tuple[int, bytes]]:
    """Encodes the rows as chunks, each with one band and no duplicate job id."""
    groups: dict[tuple[int, int], list[RowRef]] = {}
    occurrences: dict[int, int] = {}
    for row in rows:
        job_id = row[1]
        occurrences[job_id] = occurrences.get(job_id, 0) + 1
        groups.setdefault((job_id >> BAND_BITS, occurrences[job_id]), []).append(row)
    for group in groups.values():
        group.sort(key=lambda row: row[1])
        values = gather_columns(
            [(chunks[chunk_number], position) for _, _, chunk_number, position in group]
        )
        yield chunk_codec.compress_chunk(chunk_codec.encode(values, len(group)))
