"""Serves history to peers and stores history from peers, in a dedicated thread.

A node refuses a log range that it is missing itself, so a gap is never mistaken for a range without
jobs. A received message is written in the transaction that shrinks its gap, so a crash neither
loses nor duplicates it.
"""

import asyncio
import logging
import sqlite3
import time
import zlib
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import compress, pairwise
from pathlib import Path
from typing import NamedTuple

import msgspec

from cluster.history import corruption_recovery, schedule_runs, step_journals
from cluster.history.chunks import chunk_codec, merging
from cluster.history.chunks.chunk_codec import Chunk, gather_columns
from cluster.history.chunks.inserts import BAND_BITS, ChunkInserter
from cluster.history.corruption_recovery import is_file_corrupt, reopen_or_replace
from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.retention.policy import Dropped
from cluster.history.schema import to_history_error, transaction
from cluster.history.sqlite_store import HistoryDatabase, WriteProgress
from cluster.history.step_journals import Buffer, JournalCopies
from cluster.history.transfer import gaps, transfer_message
from cluster.history.transfer.gap_tracker import GapTracker
from cluster.history.transfer.gaps import HistoryGap, LogCursor
from cluster.history.transfer.transfer_message import (
    TransferCodec,
    TransferMessage,
    TransferMessageError,
)

CACHE_BYTES = 8 << 20  # pieces are read once, one after the other
REOPEN_INTERVAL_S = 10.0  # limits recovery attempts on a disk that keeps failing
CONCURRENT_SENDS_MAX = 2  # concurrent requests from peers; further ones must retry

log = logging.getLogger("quorate.history")

# Whether a row is erased, given its job's id, its queue or schedule, its log index and its time.
IsErased = Callable[[int, str, int, int], bool]
CheckedChunks = list[tuple[int, bytes, Chunk]]  # format, blob and decoded chunk


class RangeMissingError(HistoryError):
    """This node cannot serve the requested range, because the range is missing here too."""


class HistoryBusyError(HistoryError):
    """This node is serving too many history requests. The peer should retry later."""


class StoreResult(NamedTuple):
    """The result of storing a message: where the next message starts, the numbers of new rows and
    of events, and the remaining gaps."""

    end: LogCursor
    rows: int
    events: int
    gaps: list[HistoryGap]


class HistoryTransfer:
    """Transfers and repairs one history. Call all methods from one event loop."""

    def __init__(
        self,
        path: Path,
        writer: HistoryDatabase,
        missing: GapTracker,
        on_gap: Callable[[], None],
        copies: JournalCopies,
    ) -> None:
        """Reads use a separate connection, and writes use `writer`. `on_gap` is called when damage
        causes a new gap."""
        self._path = path
        self._writer = writer
        self._missing = missing
        self._on_gap = on_gap
        self._copies = copies
        self._damage_log = corruption_recovery.DamageLog()
        self._store: HistoryDatabase | None = None
        self.readers: Sequence[HistoryDatabase] = ()  # all other connections to the file
        self.make_room: Callable[[], None] = lambda: None  # runs before a message is stored
        self.is_erased: IsErased = lambda *_: False  # A peer may not have erased the row yet.
        self._reopen_task: asyncio.Task[bool] | None = None
        self._reopened_s = -REOPEN_INTERVAL_S
        self._reopen_count = 0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="history-exchange")
        self._active_sends = 0
        self.counts = dict.fromkeys(
            ("rows_fetched", "bytes_fetched", "rows_given", "chunks_damaged", "reads_damaged"), 0
        )

    def all_readers(self) -> list[HistoryDatabase]:
        """Returns all connections except the writer's, in lock order. Safe from any thread."""
        return [*self.readers, *filter(None, [self._store])]

    async def progress_and_gaps(self) -> WriteProgress:
        """Returns the file's progress and gaps, which determine what peers can request."""
        return await self.retry_after_repair(
            lambda: self._run_read(lambda store: store.write_progress())
        )

    async def next_message(
        self, codec: TransferCodec, start: LogCursor, last_index: int, since_ms: int
    ) -> list[Buffer]:
        """Returns the parts of the next encoded and checksummed message after `start` for a peer.

        Raises RangeMissingError, HistoryBusyError, or HistoryError when the file cannot be read.
        """
        if self._active_sends >= CONCURRENT_SENDS_MAX:
            raise HistoryBusyError(
                "this node is busy sending history to other nodes; try again later"
            )
        self._active_sends += 1
        try:
            rows, encoded = await self.retry_after_repair(
                lambda: self._run_read(
                    lambda store: self._build_message(store, codec, start, last_index, since_ms)
                )
            )
        finally:
            self._active_sends -= 1
        self.counts["rows_given"] += rows
        return encoded

    async def store_message(
        self, codec: TransferCodec, start: LogCursor, encoded: Buffer
    ) -> StoreResult:
        """Stores a peer's message that fills part of a gap from `start` on.

        Raises TransferMessageError if it is not the requested message, and HistoryError if it
        cannot be written.
        """
        pending = self._missing.pending()
        result = await self.retry_after_repair(
            lambda: self._in_thread(lambda: self._store_message(codec, start, encoded))
        )
        self._missing.update_from_file(result.gaps, pending)
        self.counts["rows_fetched"] += result.rows
        self.counts["bytes_fetched"] += len(encoded)
        return result

    async def drop_expired_gaps(self, since_ms: int) -> None:
        """Drops the gaps whose jobs all finished before the retention cutoff `since_ms`."""
        expired = [gap for gap in self._missing.gaps if gap.until_ms < since_ms]
        if expired:
            pending = [gap for gap in self._missing.pending() if gap not in expired]
            self._missing.update_from_file(
                await self._run_write(lambda store: _drop_gaps(store, expired)), pending
            )

    async def retry_after_repair[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Runs `attempt` and retries it after repairing damage. A damaged chunk or an unreadable
        file is set aside, and its rows become a gap. Raises HistoryError if repair is
        impossible."""
        while True:
            reopen_count = self._reopen_count
            try:
                return await attempt()
            except HistoryError as error:
                chunk_id = error.chunk_id if isinstance(error, HistoryDamagedError) else 0
                if chunk_id:
                    await self._quarantine_chunk(chunk_id)
                    continue
                if is_file_corrupt(error) and (
                    self._reopen_count > reopen_count or await self._reopen()
                ):
                    continue
                if isinstance(error, HistoryDamagedError):
                    self.counts["reads_damaged"] += 1
                    self._damage_log.log(error)
                raise

    async def _reopen(self) -> bool:
        """Reopens or replaces the file and returns whether that worked. Concurrent callers share
        one attempt."""
        now_s = asyncio.get_running_loop().time()
        if self._reopen_task is None or self._reopen_task.done():
            if now_s - self._reopened_s < REOPEN_INTERVAL_S:
                return False
            self._reopened_s = now_s
            self._reopen_task = asyncio.create_task(self._reopen_once())
        return await asyncio.shield(self._reopen_task)

    async def _reopen_once(self) -> bool:
        pending = self._missing.pending()

        def work() -> WriteProgress:
            readers = self.all_readers()
            last_index, now_ms = lambda: self._missing.complete_to, round(time.time() * 1000)
            return reopen_or_replace(self._path, readers, self._writer, last_index, now_ms)

        try:
            progress = await self._in_thread(work)
        except HistoryError as error:
            log.error("%s", error)
            return False
        self._reopen_count += 1
        self._missing.update_from_file(progress.gaps, pending)
        self._on_gap()
        return True

    async def _quarantine_chunk(self, chunk_id: int) -> None:
        pending = self._missing.pending()

        def take_out(store: HistoryDatabase) -> list[HistoryGap]:
            corruption_recovery.quarantine_chunk(store.db, self._path, chunk_id)
            return gaps.read(store.db)

        self._missing.update_from_file(await self._run_write(take_out), pending)
        self.counts["chunks_damaged"] += 1
        self._on_gap()

    def close(self) -> None:
        """Waits for running work and closes the read connection. Safe from any thread."""
        self._thread.shutdown()
        if self._store is not None:
            self._store.close()
            self._store = None

    async def _run_read[T](self, work: Callable[[HistoryDatabase], T]) -> T:
        """Runs `work` on the read connection, which only the exchange thread uses."""
        return await self._in_thread(lambda: self._guarded(work, self._reader()))

    async def _run_write[T](self, work: Callable[[HistoryDatabase], T]) -> T:
        return await self._in_thread(lambda: self._with_writer(work))

    def _with_writer[T](self, work: Callable[[HistoryDatabase], T]) -> T:
        return self._guarded(work, self._writer)

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _reader(self) -> HistoryDatabase:
        if self._store is None:
            with self._writer.lock:  # The file may be closed for pruning.
                self._store = HistoryDatabase(self._path, CACHE_BYTES)
        return self._store

    def _guarded[T](self, work: Callable[[HistoryDatabase], T], store: HistoryDatabase) -> T:
        """Runs `work`, converting SQLite errors to HistoryError."""
        try:
            with store.lock:
                return work(store)
        except sqlite3.Error as error:
            raise to_history_error(self._path, "exchanged", error) from error

    def _store_message(
        self, codec: TransferCodec, start: LogCursor, encoded: Buffer
    ) -> StoreResult:
        message, chunks = _decode_and_check(codec, start, encoded)
        self.make_room()
        return self._with_writer(
            lambda store: _write(store, *_without_erased(message, chunks, self.is_erased))
        )

    # -- giving ----------------------------------------------------------------------------------

    def _build_message(
        self,
        store: HistoryDatabase,
        codec: TransferCodec,
        start: LogCursor,
        last_index: int,
        since_ms: int,
    ) -> tuple[int, list[Buffer]]:
        with store.read_transaction():
            progress = store.write_progress()
            missing_ranges = [gap.entries for gap in progress.gaps]
            for first, last in gaps.complete_ranges(progress.complete_to, missing_ranges):
                if first <= start.entry <= last:
                    end = min(last, last_index)
                    message = transfer_message.build_message(
                        store.db, store.chunk, start, end, since_ms, self._copies
                    )
                    return message.rows, codec.close(message)
        raise RangeMissingError(
            f"this node's job history lacks log entry {start.entry}, so it cannot send the jobs "
            "that finished there to another node"
        )


def _decode_and_check(
    codec: TransferCodec, start: LogCursor, encoded: Buffer
) -> tuple[TransferMessage, CheckedChunks]:
    message = codec.open(encoded)
    if message.start != start or message.end <= start:
        raise TransferMessageError(
            "the batch of finished jobs that another node sent covers other log entries than "
            "this node requested"
        )
    return message, [
        (format_code, blob, _decode_chunk(format_code, blob, message))
        for format_code, blob in message.chunks
    ]


def _without_erased(
    message: TransferMessage, chunks: CheckedChunks, is_erased: IsErased
) -> tuple[TransferMessage, CheckedChunks]:
    kept: CheckedChunks = []
    erased_ids = set[int]()
    for format_code, blob, chunk in chunks:
        columns = map(chunk.column, ("job_id", "queue", "index", "finished_ms"))
        erased_ids.update(compress(chunk.ids, map(is_erased, *columns)))
        if erased_ids.isdisjoint(chunk.ids):
            kept.append((format_code, blob, chunk))
        elif positions := [at for at, each in enumerate(chunk.ids) if each not in erased_ids]:
            values = chunk_codec.select_rows(chunk, positions)
            packed = chunk_codec.compress_chunk(chunk_codec.encode(values, len(positions)))
            kept.append((*packed, Chunk.decode(*packed)))
    steps = [each for each in message.steps if each.job_id not in erased_ids]
    events = [
        each
        for each in message.events
        if not is_erased(0, each.schedule_id, schedule_runs.index_of(each), each.at_ms)
    ]
    return msgspec.structs.replace(message, steps=steps, events=events), kept


def _write(store: HistoryDatabase, message: TransferMessage, chunks: CheckedChunks) -> StoreResult:
    start = message.start
    rows = 0
    try:
        # Sync the last piece. Once this history reports that it is complete, the sender may be
        # removed.
        is_last = _fills_last_gap(store.db, start, message.end)
        with transaction(store.db, durable=is_last):
            _shrink_gap(store.db, start, message.end)
            inserts = ChunkInserter(store.db)
            for format_code, blob, chunk in chunks:
                rows += insert_new(store, inserts, format_code, blob, chunk)
            schedule_runs.write(store.db, [], message.events)
            step_journals.import_rows(store.db, message.steps)
            inserts.done()
            kept_from_ms = (message.kept_from_ms,)
            store.db.execute("UPDATE progress SET pruned_ms = max(pruned_ms, ?)", kept_from_ms)
            # The sender's losses are in this range unless they are older than what precedes it.
            (before_ms,) = store.db.execute(
                "SELECT finished_ms FROM chunk WHERE last_index < ? ORDER BY last_index DESC"
                " LIMIT 1",
                (start.entry,),
            ).fetchone() or (0,)
            Dropped(*(each if each >= before_ms else 0 for each in message.dropped)).record(
                store.db
            )
            if is_last:
                merging.restart_passes(store.db)
            remaining_gaps = gaps.read(store.db)
    except BaseException:
        store.forget()  # the rolled-back chunk ids will be reused
        raise
    return StoreResult(message.end, rows, len(message.events), remaining_gaps)


def _fills_last_gap(db: sqlite3.Connection, start: LogCursor, end: LogCursor) -> bool:
    """Returns whether the range from `start` to `end` fills the last gap."""
    return not any(gaps.subtract(gap, start, end) for gap in gaps.read(db))


def _shrink_gap(db: sqlite3.Connection, start: LogCursor, end: LogCursor) -> None:
    """Removes a range from the gap that contains it. Raises HistoryError if no gap does."""
    for gap in gaps.read(db):
        if gap.start <= start and end <= LogCursor(gap.last_index + 1):
            gaps.replace(db, gap, gaps.subtract(gap, start, end))
            return
    raise HistoryError(
        "the batch of finished jobs that another node sent was not stored, because this node's "
        f"job history has no recorded gap at log entry {start.entry}"
    )


def _decode_chunk(format_code: int, blob: bytes, message: TransferMessage) -> Chunk:
    """Decodes and validates a chunk of a message. Raises TransferMessageError if it is invalid."""
    try:
        chunk = Chunk.decode(format_code, blob)
        ids = chunk.ids
        cursors = [LogCursor(*cursor) for cursor in zip(chunk.indexes, ids, strict=True)]
        bands = {job_id >> BAND_BITS for job_id in ids}
        chunk.check()
        for position in range(len(ids)):
            chunk.row(position)
    except (zlib.error, msgspec.MsgspecError, ValueError, TypeError) as error:
        raise TransferMessageError(
            f"the batch of finished jobs that another node sent cannot be decoded: {error}"
        ) from error
    if len(bands) != 1 or any(low >= high for low, high in pairwise(ids)):
        raise TransferMessageError(
            "the batch of finished jobs that another node sent has jobs out of order"
        )
    if not all(message.start < cursor <= message.end for cursor in cursors):
        raise TransferMessageError(
            "the batch of finished jobs that another node sent has jobs from outside the range "
            "of log entries that it declares"
        )
    return chunk


def insert_new(
    store: HistoryDatabase, inserts: ChunkInserter, format_code: int, blob: bytes, chunk: Chunk
) -> int:
    """Inserts the rows that the file does not have yet, and returns their number."""
    chunk_ids = store.db.execute(
        "SELECT id FROM chunk WHERE band = ? AND last_index >= ? AND first_index <= ?",
        (chunk.ids[0] >> BAND_BITS, min(chunk.indexes), max(chunk.indexes)),
    ).fetchall()
    stored_keys: set[tuple[int, int]] = set()
    for (chunk_id,) in chunk_ids:
        other = store.chunk(chunk_id)
        stored_keys.update(zip(other.ids, other.indexes, strict=True))
    keys = zip(chunk.ids, chunk.indexes, strict=True)
    new_positions = [position for position, key in enumerate(keys) if key not in stored_keys]
    if len(new_positions) == len(chunk.ids):
        inserts.insert_encoded(chunk, format_code, blob)
    elif new_positions:
        values = gather_columns([(chunk, position) for position in new_positions])
        format_code, blob = chunk_codec.compress_chunk(
            chunk_codec.encode(values, len(new_positions))
        )
        inserts.insert_encoded(Chunk.decode(format_code, blob), format_code, blob)
    return len(new_positions)


def _drop_gaps(store: HistoryDatabase, expired: Sequence[HistoryGap]) -> list[HistoryGap]:
    with transaction(store.db):
        for gap in expired:
            gaps.replace(store.db, gap, [])
        return gaps.read(store.db)
