"""Serves history to peers and stores history from peers, in a dedicated thread.

A node refuses a log range that it is missing itself, so a gap is never mistaken for a range without
jobs. A received message is written in the transaction that shrinks its gap, so a crash neither
loses nor duplicates it.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
import zlib
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from cluster.history import corruption_recovery, schedule_runs, step_journals
from cluster.history.chunks import chunk_codec, merging
from cluster.history.chunks.chunk_codec import Chunk, gathered
from cluster.history.chunks.inserts import BAND_BITS, Inserts
from cluster.history.corruption_recovery import is_broken, renew
from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.schema import failure, transaction
from cluster.history.sqlite_store import Store, WriteProgress
from cluster.history.transfer import gaps, transfer_message
from cluster.history.transfer.gap_tracker import MissingHistory
from cluster.history.transfer.gaps import Gap, LogPlace
from cluster.history.transfer.transfer_message import (
    TransferCodec,
    TransferMessage,
    TransferMessageError,
)

CACHE_BYTES = 8 << 20  # pieces are read once, one after the other
RENEW_EVERY_S = 10.0  # limits recovery attempts on a disk that keeps failing
OFFERS_MAX = 2  # concurrent requests from peers; further ones must retry

log = logging.getLogger("quorate.history")

T = TypeVar("T")
Checked = list[tuple[int, bytes, Chunk]]  # format, blob and decoded chunk


class RangeMissingError(HistoryError):
    """This node cannot serve the requested range, because the range is missing here too."""


class BusyError(HistoryError):
    """This node is serving too many history requests. The peer should retry later."""


class StoreResult(NamedTuple):
    """The result of storing a message: where the next message starts, the numbers of new rows and
    of events, and the remaining gaps."""

    end: LogPlace
    rows: int
    events: int
    gaps: list[Gap]


class Exchange:
    """Transfers and repairs one history. Call all methods from one event loop."""

    def __init__(
        self, path: Path, writer: Store, lacks: MissingHistory, on_gap: Callable[[], None]
    ) -> None:
        """Reads use a separate connection, and writes use `writer`. `on_gap` is called when damage
        causes a new gap."""
        self._path = path
        self._writer = writer
        self._missing = lacks
        self._on_gap = on_gap
        self._unrepaired = corruption_recovery.DamageLog()
        self._store: Store | None = None
        self.readers: Sequence[Store] = ()  # all other connections to the file
        self._renewing: asyncio.Task[bool] | None = None
        self._renewed_s = -RENEW_EVERY_S
        self._renewals = 0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="history-exchange")
        self._offers = 0
        self.counts = dict.fromkeys(
            ("rows_fetched", "bytes_fetched", "rows_given", "chunks_damaged", "reads_damaged"), 0
        )

    async def progress_and_gaps(self) -> WriteProgress:
        """Returns the file's progress and gaps, which determine what peers can request."""
        return await self.retry_after_repair(
            lambda: self._run(lambda store: store.write_progress())
        )

    async def offer(
        self, seal: TransferCodec, start: LogPlace, last_index: int, since_ms: int
    ) -> bytes:
        """Returns the next message of history after `start` for a peer, encoded and checksummed.

        Raises RangeMissingError, BusyError, or HistoryError when the file cannot be read.
        """
        if self._offers >= OFFERS_MAX:
            raise BusyError("this node is busy sending history to other nodes; try again later")
        self._offers += 1
        try:
            rows, sealed = await self.retry_after_repair(
                lambda: self._run(lambda store: self._cut(store, seal, start, last_index, since_ms))
            )
        finally:
            self._offers -= 1
        self.counts["rows_given"] += rows
        return sealed

    async def take(self, seal: TransferCodec, start: LogPlace, sealed: bytes) -> StoreResult:
        """Stores a peer's message that fills part of a gap from `start` on.

        Raises TransferMessageError if it is not the requested message, and HistoryError if it
        cannot be written.
        """
        pending = self._missing.pending()
        taken = await self.retry_after_repair(
            lambda: self._in_thread(lambda: self._take(seal, start, sealed))
        )
        self._missing.learn(taken.gaps, pending)
        self.counts["rows_fetched"] += taken.rows
        self.counts["bytes_fetched"] += len(sealed)
        return taken

    async def forget_expired(self, since_ms: int) -> None:
        """Drops the gaps whose jobs all finished before the retention cutoff `since_ms`."""
        expired = [gap for gap in self._missing.gaps if gap.until_ms < since_ms]
        if expired:
            pending = [gap for gap in self._missing.pending() if gap not in expired]
            self._missing.learn(await self._change(lambda store: _drop(store, expired)), pending)

    async def retry_after_repair(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Runs `attempt` and retries it after repairing damage. A damaged chunk or an unreadable
        file is set aside, and its rows become a gap. Raises HistoryError if repair is
        impossible."""
        while True:
            renewals = self._renewals
            try:
                return await attempt()
            except HistoryError as error:
                chunk_id = error.chunk_id if isinstance(error, HistoryDamagedError) else 0
                if chunk_id:
                    await self._set_aside(chunk_id)
                    continue
                if is_broken(error) and (self._renewals > renewals or await self._renew()):
                    continue
                if isinstance(error, HistoryDamagedError):
                    self.counts["reads_damaged"] += 1
                    self._unrepaired.log(error)
                raise

    async def _renew(self) -> bool:
        """Reopens or replaces the file and returns whether that worked. Concurrent callers share
        one attempt."""
        now_s = asyncio.get_running_loop().time()
        if self._renewing is None or self._renewing.done():
            if now_s - self._renewed_s < RENEW_EVERY_S:
                return False
            self._renewed_s = now_s
            self._renewing = asyncio.create_task(self._renew_once())
        return await asyncio.shield(self._renewing)

    async def _renew_once(self) -> bool:
        pending = self._missing.pending()

        def work() -> WriteProgress:
            readers = [*self.readers, *filter(None, [self._store])]
            last, now_ms = lambda: self._missing.complete_to, round(time.time() * 1000)
            return renew(self._path, readers, self._writer, last, now_ms)

        try:
            standing = await self._in_thread(work)
        except HistoryError as error:
            log.error("%s", error)
            return False
        self._renewals += 1
        self._missing.learn(standing.gaps, pending)
        self._on_gap()
        return True

    async def _set_aside(self, chunk_id: int) -> None:
        pending = self._missing.pending()

        def take_out(store: Store) -> list[Gap]:
            corruption_recovery.take_out(store.db, self._path, chunk_id)
            return gaps.read(store.db)

        self._missing.learn(await self._change(take_out), pending)
        self.counts["chunks_damaged"] += 1
        self._on_gap()

    def close(self) -> None:
        """Waits for running work and closes the read connection. Safe from any thread."""
        self._thread.shutdown()
        if self._store is not None:
            self._store.close()
            self._store = None

    async def _run(self, work: Callable[[Store], T]) -> T:
        """Runs `work` on the read connection, which only the exchange thread uses."""
        return await self._in_thread(lambda: self._guarded(work, self._reader()))

    async def _change(self, work: Callable[[Store], T]) -> T:
        return await self._in_thread(lambda: self._changed(work))

    def _changed(self, work: Callable[[Store], T]) -> T:
        with self._writer.lock:
            return self._guarded(work, self._writer)

    async def _in_thread(self, work: Callable[[], T]) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work)

    def _reader(self) -> Store:
        if self._store is None:
            self._store = Store(self._path, CACHE_BYTES)
        return self._store

    def _guarded(self, work: Callable[[Store], T], store: Store) -> T:
        """Runs `work`, converting SQLite errors to HistoryError."""
        try:
            return work(store)
        except sqlite3.Error as error:
            raise failure(self._path, "exchanged", error) from error

    def _take(self, seal: TransferCodec, start: LogPlace, sealed: bytes) -> StoreResult:
        message, chunks = _decode_and_check(seal, start, sealed)
        return self._changed(lambda store: _write(store, message, chunks))

    # -- giving ----------------------------------------------------------------------------------

    def _cut(
        self, store: Store, seal: TransferCodec, start: LogPlace, last_index: int, since_ms: int
    ) -> tuple[int, bytes]:
        with store.read_transaction():
            standing = store.write_progress()
            lacking = [gap.entries for gap in standing.gaps]
            for first, last in gaps.complete_ranges(standing.complete_to, lacking):
                if first <= start.entry <= last:
                    end = min(last, last_index)
                    message = transfer_message.build_message(
                        store.db, store.chunk, start, end, since_ms
                    )
                    return message.rows, seal.close(message)
        raise RangeMissingError(
            f"this node's job history lacks log entry {start.entry}, so it cannot send the jobs "
            "that finished there to another node"
        )


def _decode_and_check(
    seal: TransferCodec, start: LogPlace, sealed: bytes
) -> tuple[TransferMessage, Checked]:
    message = seal.open(sealed)
    if message.start != start or message.end <= start:
        raise TransferMessageError(
            "the batch of finished jobs that another node sent covers other log entries than "
            "this node requested"
        )
    return message, [(form, blob, _checked(form, blob, message)) for form, blob in message.chunks]


def _write(store: Store, message: TransferMessage, chunks: Checked) -> StoreResult:
    start = message.start
    rows = 0
    try:
        # Sync the last piece. Once this history reports that it is complete, the sender may be
        # removed.
        is_last = _is_last(store.db, start, message.end)
        with transaction(store.db, durable=is_last):
            _close(store.db, start, message.end)
            inserts = Inserts(store.db)
            for form, blob, read in chunks:
                rows += insert_new(store, inserts, form, blob, read)
            schedule_runs.write(store.db, [], message.events)
            step_journals.take(store.db, message.steps)
            inserts.done()
            kept_from_ms = (message.kept_from_ms,)
            store.db.execute("UPDATE progress SET pruned_ms = max(pruned_ms, ?)", kept_from_ms)
            if is_last:
                merging.restart_passes(store.db)
            left = gaps.read(store.db)
    except BaseException:
        store.forget()  # the rolled-back chunk ids will be reused
        raise
    return StoreResult(message.end, rows, len(message.events), left)


def _is_last(db: sqlite3.Connection, start: LogPlace, end: LogPlace) -> bool:
    """Returns whether the range from `start` to `end` fills the last gap."""
    return not any(gaps.subtract(gap, start, end) for gap in gaps.read(db))


def _close(db: sqlite3.Connection, start: LogPlace, end: LogPlace) -> None:
    """Removes a range from the gap that contains it. Raises HistoryError if no gap does."""
    for gap in gaps.read(db):
        if gap.start <= start and end <= LogPlace(gap.last_index + 1):
            gaps.replace(db, gap, gaps.subtract(gap, start, end))
            return
    raise HistoryError(
        "the batch of finished jobs that another node sent was not stored, because this node's "
        f"job history has no recorded gap at log entry {start.entry}"
    )


def _checked(form: int, blob: bytes, message: TransferMessage) -> Chunk:
    """Decodes and validates a chunk of a message. Raises TransferMessageError if it is invalid."""
    try:
        rows = Chunk.decode(form, blob)
        ids = rows.ids
        places = [LogPlace(*place) for place in zip(rows.indexes, ids, strict=True)]
        bands = {job_id >> BAND_BITS for job_id in ids}
        rows.check()
        for position in range(len(ids)):
            rows.row(position)
    except (zlib.error, msgspec.MsgspecError, ValueError, TypeError) as error:
        raise TransferMessageError(
            f"the batch of finished jobs that another node sent cannot be decoded: {error}"
        ) from error
    if len(bands) != 1 or any(low >= high for low, high in pairwise(ids)):
        raise TransferMessageError(
            "the batch of finished jobs that another node sent has jobs out of order"
        )
    if not all(message.start < place <= message.end for place in places):
        raise TransferMessageError(
            "the batch of finished jobs that another node sent has jobs from outside the range "
            "of log entries that it declares"
        )
    return rows


def insert_new(store: Store, inserts: Inserts, form: int, blob: bytes, rows: Chunk) -> int:
    """Inserts the rows that the file does not have yet, and returns their number."""
    found = store.db.execute(
        "SELECT id FROM chunk WHERE band = ? AND last_index >= ? AND first_index <= ?",
        (rows.ids[0] >> BAND_BITS, min(rows.indexes), max(rows.indexes)),
    ).fetchall()
    known: set[tuple[int, int]] = set()
    for (chunk_id,) in found:
        other = store.chunk(chunk_id)
        known.update(zip(other.ids, other.indexes, strict=True))
    keys = zip(rows.ids, rows.indexes, strict=True)
    fresh = [position for position, key in enumerate(keys) if key not in known]
    if len(fresh) == len(rows.ids):
        inserts.chunk(rows, form, blob)
    elif fresh:
        values = gathered([(rows, position) for position in fresh])
        form, blob = chunk_codec.compressed(chunk_codec.encode(values, len(fresh)))
        inserts.chunk(Chunk.decode(form, blob), form, blob)
    return len(fresh)


def _drop(store: Store, expired: Sequence[Gap]) -> list[Gap]:
    with transaction(store.db):
        for gap in expired:
            gaps.replace(store.db, gap, [])
        return gaps.read(store.db)
