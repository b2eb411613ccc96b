"""Hands history to peers and takes theirs in, in a thread of its own.

What is given is complete or refused: a stretch that this node lacks itself is never given as if
nothing had happened in it. What is taken in is written with the gap that it closes, in one
transaction, so a crash neither loses a piece nor writes one twice.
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

from cluster.history import damage, functions, schedule_runs
from cluster.history.chunks import chunk, merging
from cluster.history.chunks.chunk import Chunk, gathered
from cluster.history.chunks.inserts import BAND_BITS, Inserts
from cluster.history.record import HistoryDamagedError, HistoryError
from cluster.history.renewal import is_broken, renew
from cluster.history.schema import failure, transaction
from cluster.history.store import Standing, Store
from cluster.history.transfer import cutting, gaps
from cluster.history.transfer.gaps import Gap, LogPlace
from cluster.history.transfer.missing import MissingHistory
from cluster.history.transfer.piece import Piece, PieceError, Seal

CACHE_BYTES = 8 << 20  # pieces are read once, one after the other
RENEW_EVERY_S = 10.0  # a disk that fails for good is not tried for each reader
OFFERS_MAX = 2  # wait or run at the same time; peers have time

log = logging.getLogger("quorate.history")

T = TypeVar("T")
Checked = list[tuple[int, bytes, Chunk]]  # form, blob, and what is in it


class LackingError(HistoryError):
    """This node cannot give what was asked for: it lacks it itself."""


class BusyError(HistoryError):
    """Not now; the same question will be answered later."""


class Taken(NamedTuple):
    """What became of a piece: where the next one begins, what was new in it, what still lacks."""

    end: LogPlace
    rows: int
    events: int
    gaps: list[Gap]


class Exchange:
    """One per history. All methods are called from one event loop."""

    def __init__(
        self, path: Path, writer: Store, lacks: MissingHistory, on_gap: Callable[[], None]
    ) -> None:
        """What it reads for peers it reads on a connection of its own; it writes on `writer`.
        `on_gap` is called when something begins to lack because it is damaged."""
        self._path = path
        self._writer = writer
        self._lacks = lacks
        self._on_gap = on_gap
        self._unrepaired = damage.Unrepaired()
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

    async def standing(self) -> Standing:
        """How far the file has come: what peers may ask it for."""
        return await self.mended(lambda: self._run(lambda store: store.standing()))

    async def offer(self, seal: Seal, start: LogPlace, last_index: int, since_ms: int) -> bytes:
        """The next piece behind `start`, sealed.

        Raises LackingError, BusyError, or HistoryError when the file cannot be read."""
        if self._offers >= OFFERS_MAX:
            raise BusyError("others are being given history")
        self._offers += 1
        try:
            rows, sealed = await self.mended(
                lambda: self._run(lambda store: self._cut(store, seal, start, last_index, since_ms))
            )
        finally:
            self._offers -= 1
        self.counts["rows_given"] += rows
        return sealed

    async def take(self, seal: Seal, start: LogPlace, sealed: bytes) -> Taken:
        """Writes a piece that closes a part of a gap, from `start` on.

        Raises PieceError if it is not what was asked for, HistoryError if it cannot be written."""
        pending = self._lacks.pending()
        taken = await self.mended(lambda: self._in_thread(lambda: self._take(seal, start, sealed)))
        self._lacks.learn(taken.gaps, pending)
        self.counts["rows_fetched"] += taken.rows
        self.counts["bytes_fetched"] += len(sealed)
        return taken

    async def forget_expired(self, since_ms: int) -> None:
        """Where nothing would be kept, nothing is lacking."""
        expired = [gap for gap in self._lacks.gaps if gap.until_ms < since_ms]
        if expired:
            pending = [gap for gap in self._lacks.pending() if gap not in expired]
            self._lacks.learn(await self._change(lambda store: _drop(store, expired)), pending)

    async def mended(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """What `attempt` reads, without the damaged chunks that it comes across: they are set aside
        and their rows are lacking from then on; so with a whole file that cannot be read any more.
        Raises HistoryError for what cannot be mended."""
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
                    self._unrepaired.tell(error)
                raise

    async def _renew(self) -> bool:
        """Whether the file can be read again. Many may ask at once."""
        now_s = asyncio.get_running_loop().time()
        if self._renewing is None or self._renewing.done():
            if now_s - self._renewed_s < RENEW_EVERY_S:
                return False
            self._renewed_s = now_s
            self._renewing = asyncio.create_task(self._renew_once())
        return await asyncio.shield(self._renewing)

    async def _renew_once(self) -> bool:
        pending = self._lacks.pending()

        def work() -> Standing:
            readers = [*self.readers, *filter(None, [self._store])]
            last, now_ms = lambda: self._lacks.complete_to, round(time.time() * 1000)
            return renew(self._path, readers, self._writer, last, now_ms)

        try:
            standing = await self._in_thread(work)
        except HistoryError as error:
            log.error("%s", error)
            return False
        self._renewals += 1
        self._lacks.learn(standing.gaps, pending)
        self._on_gap()
        return True

    async def _set_aside(self, chunk_id: int) -> None:
        pending = self._lacks.pending()

        def take_out(store: Store) -> list[Gap]:
            damage.take_out(store.db, self._path, chunk_id)
            return gaps.read(store.db)

        self._lacks.learn(await self._change(take_out), pending)
        self.counts["chunks_damaged"] += 1
        self._on_gap()

    def close(self) -> None:
        """Waits for what is under way; for any thread."""
        self._thread.shutdown()
        if self._store is not None:
            self._store.close()
            self._store = None

    async def _run(self, work: Callable[[Store], T]) -> T:
        """Reads. Nobody else uses that connection but in this thread."""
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
        """With SQLite's errors translated."""
        try:
            return work(store)
        except sqlite3.Error as error:
            raise failure(self._path, "exchanged", error) from error

    def _take(self, seal: Seal, start: LogPlace, sealed: bytes) -> Taken:
        piece, chunks = _opened(seal, start, sealed)
        return self._changed(lambda store: _write(store, piece, chunks))

    # -- giving ----------------------------------------------------------------------------------

    def _cut(
        self, store: Store, seal: Seal, start: LogPlace, last_index: int, since_ms: int
    ) -> tuple[int, bytes]:
        with store.moment():
            standing = store.standing()
            lacking = [gap.entries for gap in standing.gaps]
            for first, last in gaps.between(standing.complete_to, lacking):
                if first <= start.entry <= last:
                    end = min(last, last_index)
                    piece = cutting.cut(store.db, store.chunk, start, end, since_ms)
                    return piece.rows, seal.close(piece)
        raise LackingError(f"this node's history lacks log entry {start.entry}")


def _opened(seal: Seal, start: LogPlace, sealed: bytes) -> tuple[Piece, Checked]:
    piece = seal.open(sealed)
    if piece.start != start or piece.end <= start:
        raise PieceError("a piece of history is of another place in the log")
    return piece, [(form, blob, _checked(form, blob, piece)) for form, blob in piece.chunks]


def _write(store: Store, piece: Piece, chunks: Checked) -> Taken:
    start = piece.start
    rows = 0
    try:
        # A history that says it is complete is relied on: the member that gave it may go.
        is_last = _is_last(store.db, start, piece.end)
        with transaction(store.db, durable=is_last):
            _close(store.db, start, piece.end)
            inserts = Inserts(store.db)
            for form, blob, read in chunks:
                rows += insert_new(store, inserts, form, blob, read)
            schedule_runs.write(store.db, [], piece.events)
            functions.take(store.db, piece.steps)
            inserts.done()
            kept_from_ms = (piece.kept_from_ms,)
            store.db.execute("UPDATE progress SET pruned_ms = max(pruned_ms, ?)", kept_from_ms)
            if is_last:
                merging.begin_anew(store.db)
            left = gaps.read(store.db)
    except BaseException:
        store.forget()  # the ids of its chunks will be given again
        raise
    return Taken(piece.end, rows, len(piece.events), left)


def _is_last(db: sqlite3.Connection, start: LogPlace, end: LogPlace) -> bool:
    """Whether nothing lacks any more once this stretch is there."""
    return not any(gaps.subtract(gap, start, end) for gap in gaps.read(db))


def _close(db: sqlite3.Connection, start: LogPlace, end: LogPlace) -> None:
    """Takes a stretch out of the gap in which it lies."""
    for gap in gaps.read(db):
        if gap.start <= start and end <= LogPlace(gap.last_index + 1):
            gaps.replace(db, gap, gaps.subtract(gap, start, end))
            return
    raise HistoryError(f"nothing is lacking at log entry {start.entry}, or it is not written yet")


def _checked(form: int, blob: bytes, piece: Piece) -> Chunk:
    """A chunk of a piece, taken apart. Raises PieceError if it could not be read later on."""
    try:
        rows = Chunk.decode(form, blob)
        ids = rows.ids
        places = [LogPlace(*place) for place in zip(rows.indexes, ids, strict=True)]
        bands = {job_id >> BAND_BITS for job_id in ids}
        rows.check()
        for position in range(len(ids)):
            rows.row(position)
    except (zlib.error, msgspec.MsgspecError, ValueError, TypeError) as error:
        raise PieceError(f"a piece of history cannot be taken apart: {error}") from error
    if len(bands) != 1 or any(low >= high for low, high in pairwise(ids)):
        raise PieceError("a piece of history has jobs out of order")
    if not all(piece.start < place <= piece.end for place in places):
        raise PieceError("a piece of history has rows of another place in the log")
    return rows


def insert_new(store: Store, inserts: Inserts, form: int, blob: bytes, rows: Chunk) -> int:
    """Writes what is not in the file already; returns how many rows that was."""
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
        form, blob = chunk.compressed(chunk.encode(values, len(fresh)))
        inserts.chunk(Chunk.decode(form, blob), form, blob)
    return len(fresh)


def _drop(store: Store, expired: Sequence[Gap]) -> list[Gap]:
    with transaction(store.db):
        for gap in expired:
            gaps.replace(store.db, gap, [])
        return gaps.read(store.db)
