"""Finished jobs in SQLite, many to a row: what ended together and has neighbouring ids is a chunk.

Why not a row per job: sqlite3 lets go of the interpreter lock at every step, so next to a busy
event loop a thread that inserts rows one by one waits for the lock as often (measured: 2,500
rows/s, against 100,000 in chunks). What is in a chunk and why it is small: `chunk`, `columns`.

A chunk holds ids of one band only (4096 neighbouring ids), so a lookup reads the chunks of one
band: few when the load is high, many but tiny when it is low. What chunks contain is summed up
beside them (statuses, queues, names, tags), so that a filtered listing skips most of them unread.
A job that finished twice (a dead one, retried) has two rows; readers take the one with the higher
Raft index.

A `Store` is a connection and belongs to one thread, but for the one that writes. Whoever uses it
holds its `lock`. There is one only, for SQLite before 3.51.3 can damage a file when two
connections write or checkpoint at the same time. Knows nothing of buffers, loops or retention.
"""

from __future__ import annotations

import bisect
import contextlib
import heapq
import logging
import sqlite3
import threading
import time
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, Self

import msgspec

from cluster.history import functions, schedule_runs, totals
from cluster.history.chunks import noted, postings, signatures
from cluster.history.chunks.cache import ChunkCache
from cluster.history.chunks.chunk import Chunk
from cluster.history.chunks.fresh import FreshChunks
from cluster.history.chunks.inserts import BAND_BITS, OTHER_STATUS_BIT, STATUS_BITS, Inserts
from cluster.history.ended import Ended
from cluster.history.listing import Outline, newest
from cluster.history.record import FinishedJob, HistoryDamagedError, HistoryError, PastEvent, Query
from cluster.history.schema import check, connect, failure, set_aside, transaction
from cluster.history.transfer import gaps
from cluster.history.transfer.gaps import Gap
from cluster.machine.durable.records import Function
from cluster.machine.queues import SomeQueues

CACHE_BYTES = 32 << 20
# A listing looks at no more in one go, so that others get their turn.
CHUNKS_PER_PAGE = 8192
PAGE_SECONDS = 0.05
QUEUES_MAX = 20  # of more, each chunk is read that has anything else that is wanted
SIGNED = "chunk LEFT JOIN signature ON signature.id = chunk.id"

log = logging.getLogger("quorate.history")


class Standing(NamedTuple):
    """How far the file has come. `index_last`: of any row; `complete_to`: all that entries up to
    there finished is in the file but for `gaps`; `pruned_ms`: what finished before may be gone."""

    index_last: int
    complete_to: int
    pruned_ms: int
    gaps: list[Gap]


class _Wanted(NamedTuple):
    """What a search looks for: whether a chunk may have it, in SQL with its arguments; the same as
    terms of the index; and up to which chunk there is none."""

    fits: str
    arguments: list[Any]
    terms: list[postings.Terms]
    none_to: int


class Store:
    """One connection. Every method may raise HistoryError."""

    def __init__(self, path: Path, cache_bytes: int = CACHE_BYTES) -> None:
        self._path = path
        self._db = connect(path)
        self.lock = threading.RLock()
        self._chunks = ChunkCache(cache_bytes)
        self.fresh = FreshChunks()

    @classmethod
    def repaired(cls, path: Path, now_ms: int) -> Self:
        """The file, or a new one in place of a broken one: the log and the peers have what was in
        it, and what nobody has shows as lacking."""
        try:
            store = cls(path)
            try:
                check(store._db, path)
            except HistoryError:
                store.close()
                raise
            return store
        except HistoryDamagedError as error:
            aside = set_aside(path, now_ms)
            log.error("%s; it is set aside as %s", error, aside.name)
            return cls(path)

    @property
    def db(self) -> sqlite3.Connection:
        """For what else is done on this connection, by the same thread."""
        return self._db

    @contextmanager
    def moment(self) -> Iterator[None]:
        """All that is read within is of one moment: a chunk that was found is there to be read,
        though it is pruned or merged meanwhile."""
        if self._db.in_transaction:
            yield
            return
        try:
            self._db.execute("BEGIN")
            yield
        except sqlite3.Error as error:
            raise failure(self._path, "read", error) from error
        finally:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")

    def index_last(self) -> int:
        """The highest Raft index whose rows are in the file."""
        return self.standing().index_last

    def standing(self) -> Standing:
        sql = "SELECT index_last, complete_to, pruned_ms FROM progress"
        try:
            index_last, complete_to, pruned_ms = self._read(sql)[0]
            return Standing(index_last, complete_to, pruned_ms, gaps.read(self._db))
        except sqlite3.Error as error:
            raise failure(self._path, "read", error) from error

    def write(
        self,
        ended: Ended,
        index_last: int,
        *,
        durable: bool,
        events: Sequence[PastEvent] = (),
        complete_to: int = 0,
        new_gaps: Sequence[Gap] = (),
        also: Iterable[Callable[[sqlite3.Connection], None]] = (),
    ) -> None:
        """Adds jobs in one transaction, and how far the file has come with them.

        With `durable`, this and all earlier transactions are on disk when it returns.
        """
        try:
            with self.lock, transaction(self._db, durable=durable):
                inserts = Inserts(self._db)
                for each in ended.in_turn():
                    for start, stop in _bands(each.ids):
                        inserts.ended(each, start, stop)
                    schedule_runs.write(self._db, each.runs(), ())
                schedule_runs.write(self._db, (), events)
                if new_gaps:
                    gaps.add(self._db, new_gaps)
                for add in also:
                    add(self._db)
                inserts.done(index_last, complete_to)
            self.fresh.add(inserts.fresh)
        except sqlite3.Error as error:
            raise failure(self._path, "written", error) from error

    def without_known(self, ended: Ended) -> Ended:
        """Leaves out jobs that the file holds already, as they ended here or later."""
        fresh: list[int] = []
        indexes = ended.indexes()
        for start, stop in _bands(ended.ids):
            known: dict[int, int] = {}
            with self.lock:
                found = list(self._readable(ended.ids[start] >> BAND_BITS))
            for rows in found:
                for job_id, index in zip(rows.ids, rows.indexes, strict=True):
                    known[job_id] = max(index, known.get(job_id, 0))
            fresh += [
                position
                for position in range(start, stop)
                if known.get(ended.ids[position], -1) < indexes[position]
            ]
        left = ended.only(fresh)
        left.before = None if ended.before is None else self.without_known(ended.before)
        return left

    def find(self, job_id: int) -> FinishedJob | None:
        """The latest row of one job."""
        sql = "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
        with self.moment():
            chunk_ids = self._read(sql, (job_id >> BAND_BITS, job_id, job_id))
            latest = _latest([self.chunk(chunk_id) for (chunk_id,) in chunk_ids], job_id)
        return None if latest is None else self._row(*latest)

    def page(
        self, query: Query, before_id: int, limit: int
    ) -> tuple[list[FinishedJob], int | None]:
        """Up to `limit` rows with smaller ids, newest first, and where to go on; None at the end.

        Looks at a bounded number of chunks and stops between two bands when its time is up, so
        there may be fewer rows, or none, before the end.
        """
        found: list[FinishedJob] = []
        end_s = time.monotonic() + PAGE_SECONDS
        with self.moment(), contextlib.ExitStack() as stack:
            wanted = self._wanted(query)
            bottom, bands = self._bands(wanted, (before_id - 1) >> BAND_BITS)
            for band in stack.enter_context(contextlib.closing(bands)):
                outlines = self._read(
                    f"SELECT chunk.id, first_id, last_id, last_index, {wanted.fits} FROM {SIGNED}"
                    " WHERE band = ? AND first_id < ? ORDER BY last_id DESC",
                    (*wanted.arguments, band, before_id),
                )
                outlined = [Outline(*outline) for outline in outlines]
                for rows, position in newest(outlined, self.chunk, query, before_id):
                    found.append(self._row(rows, position))
                    if len(found) == limit:
                        return found, found[-1].job_id
                if time.monotonic() > end_s:
                    return found, band << BAND_BITS
        return found, (bottom << BAND_BITS if bottom else None)

    def _wanted(self, query: Query) -> _Wanted:
        fits, arguments = _condition(query)
        none_to = 0
        if query.queue is not None and query.name is not None:
            none_to = totals.none_to(self._db, query.queue, query.name)
            fits += f" AND chunk.id > {none_to}"
        return _Wanted(fits, arguments, postings.wanted(query), none_to)

    def _bands(self, wanted: _Wanted, top: int) -> tuple[int, Generator[int]]:
        """Where rows may match, from the band `top` on, the highest first; and down to which band
        that is, 0: to the last."""
        ((posted_to, beyond),) = self._read(
            "SELECT posted_to, (SELECT id FROM chunk WHERE id > posted_to LIMIT 1 OFFSET ?)"
            " FROM progress",
            (CHUNKS_PER_PAGE,),
        )
        if wanted.terms and beyond is None:
            posted = (
                postings.bands(self._db, wanted.terms, top) if wanted.none_to < posted_to else ()
            )
            others = self._read(
                f"SELECT DISTINCT band FROM {SIGNED} WHERE chunk.id > ? AND +band <= ?"
                f" AND {wanted.fits} ORDER BY +band DESC",
                (posted_to, top, *wanted.arguments),
            )
            return 0, _each_once(posted, others)
        below = self._read(
            "SELECT band FROM chunk WHERE band <= ? ORDER BY band DESC LIMIT 1 OFFSET ?",
            (top, CHUNKS_PER_PAGE),
        )
        bottom = below[0][0] if below else 0
        # Read as far as somebody looks: what is rare lies thousands of chunks apart.
        bands = self._db.execute(
            f"SELECT DISTINCT band FROM {SIGNED} WHERE band BETWEEN ? AND ? AND {wanted.fits}"
            " ORDER BY band DESC",
            (bottom, top, *wanted.arguments),
        )
        return bottom, _each_once((), bands)

    def runs(
        self, schedule_id: str, nominal_ms: int | None, before_id: int, limit: int
    ) -> list[FinishedJob]:
        """Finished jobs of a schedule (of one occurrence) with smaller ids, newest first."""
        try:
            ids = schedule_runs.run_ids(self._db, schedule_id, nominal_ms, before_id, limit)
        except sqlite3.Error as error:
            raise failure(self._path, "read", error) from error
        found = [self.find(job_id) for job_id in ids]
        return [row for row in found if row is not None]

    def events(self, schedule_id: str, before_seq: int, limit: int) -> list[PastEvent]:
        """What happened to a schedule, newest first."""
        try:
            return schedule_runs.events(self._db, schedule_id, before_seq, limit)
        except (sqlite3.Error, msgspec.MsgspecError) as error:
            raise failure(self._path, "read", error) from error

    def function(self, job_id: int) -> Function | None:
        """What a job had saved of its steps."""
        try:
            return functions.read(self._db, job_id)
        except (sqlite3.Error, msgspec.MsgspecError, zlib.error) as error:
            raise failure(self._path, "read", error) from error

    def steps_after(self, job_id: int) -> list[functions.StoredSteps]:
        """The stored steps of the next jobs with higher ids. Empty at the end."""
        try:
            return functions.page(self._db, job_id)
        except sqlite3.Error as error:
            raise failure(self._path, "read", error) from error

    def prune(
        self, finished_before_ms: int, chunks_max: int, functions_before_ms: int = 0
    ) -> tuple[int, int]:
        """Removes up to `chunks_max` chunks whose jobs all finished earlier, and as many events of
        schedules that are older, and functions; returns how many chunks and others."""
        try:
            with self.lock, transaction(self._db):
                totals.prune(self._db, finished_before_ms)
                schedule_runs.prune_runs(self._db, finished_before_ms, chunks_max)
                chunks = self._db.execute(
                    "DELETE FROM chunk WHERE id IN (SELECT id FROM chunk WHERE finished_ms < ?"
                    " ORDER BY finished_ms, id LIMIT ?)",
                    (finished_before_ms, chunks_max),
                ).rowcount
                events = schedule_runs.prune_events(self._db, finished_before_ms, chunks_max)
                functions_before_ms = max(functions_before_ms, finished_before_ms)
                events += functions.prune(self._db, functions_before_ms, chunks_max - events)
                if chunks:
                    self._db.execute(
                        "UPDATE progress SET pruned_ms = max(pruned_ms, ?)", (finished_before_ms,)
                    )
        except sqlite3.Error as error:
            raise failure(self._path, "pruned", error) from error
        return chunks, events

    @property
    def cached_bytes(self) -> int:
        return self._chunks.size_bytes

    def forget(self) -> None:
        """Chunks that were read within a transaction which failed are none."""
        self._chunks.clear()

    def close(self) -> None:
        self._db.close()

    def open_again(self) -> None:
        """After `close`, whatever file is there now."""
        self._chunks.clear()
        self.fresh.clear()
        self._db = connect(self._path)

    def _readable(self, band: int) -> Iterator[Chunk]:
        """Without damaged chunks: whoever asks for what is in them finds that out."""
        for (chunk_id,) in self._read("SELECT id FROM chunk WHERE band = ?", (band,)):
            with contextlib.suppress(HistoryDamagedError):
                yield self.chunk(chunk_id)

    def _row(self, rows: Chunk, position: int) -> FinishedJob:
        try:
            return rows.row(position)
        except msgspec.MsgspecError as error:
            raise failure(self._path, "decoded", error) from error

    def chunk(self, chunk_id: int) -> Chunk:
        """A chunk's rows; none if it was pruned meanwhile."""
        cached = self._chunks.get(chunk_id)
        if cached is not None:
            return cached
        blobs = self._read("SELECT form, rows, sum FROM chunk WHERE id = ?", (chunk_id,))
        if not blobs:
            return Chunk.empty()
        form, blob, expected = blobs[0]
        try:
            if zlib.crc32(blob) != expected:
                raise ValueError(f"chunk {chunk_id} has another checksum")
            rows = Chunk.decode(form, blob)
        except (zlib.error, msgspec.MsgspecError, ValueError) as error:
            damage = failure(self._path, "decoded", error)
            if isinstance(damage, HistoryDamagedError):
                damage.chunk_id = chunk_id
            raise damage from error
        self._chunks.put(chunk_id, rows)
        return rows

    def _read(self, sql: str, arguments: Sequence[Any] = ()) -> list[Any]:
        try:
            return self._db.execute(sql, arguments).fetchall()
        except sqlite3.Error as error:
            raise failure(self._path, "read", error) from error


def _bands(ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Cuts sorted ids where a band ends."""
    start = 0
    while start < len(ids):
        band_end_id = ((ids[start] >> BAND_BITS) + 1) << BAND_BITS
        stop = bisect.bisect_left(ids, band_end_id, start)
        yield start, stop
        start = stop


def _each_once(posted: Iterable[int], rows: Iterable[tuple[int]]) -> Generator[int]:
    """All bands in their order, the highest first."""
    last = -1
    for band in heapq.merge(posted, (band for (band,) in rows), reverse=True):
        if band != last:
            yield band
        last = band


def _latest(chunks: Sequence[Chunk], job_id: int) -> tuple[Chunk, int] | None:
    """Where a job's last row is."""
    latest: tuple[Chunk, int] | None = None
    index = -1
    for rows in chunks:
        position = rows.find(job_id)
        if position is not None and rows.indexes[position] > index:
            latest, index = (rows, position), rows.indexes[position]
    return latest


def _condition(query: Query) -> tuple[str, list[Any]]:
    """Whether rows of a chunk may match, in SQL, with its arguments."""
    said = signatures.wanted(query)
    labels, arguments = ["1"], list[Any]()
    if query.status is not None:
        labels.append("statuses & ? != 0")
        arguments.append(STATUS_BITS.get(query.status, OTHER_STATUS_BIT))
    for kind, value in (("q", query.queue), ("n", query.name), ("t", query.tag)):
        if value is not None:
            labels.append("(labels IS NULL OR instr(labels, ?) > 0)")
            arguments.append(f"\n{kind}={value}\n")
    signed = " AND ".join(["1", *["instr(said, ?) > 0"] * len(said)])
    fits, arguments = f"iif(said IS NULL, {' AND '.join(labels)}, {signed})", arguments + said
    if query.notes is not None:
        has_them, terms = noted.condition(query.notes)
        fits, arguments = f"({has_them} AND {fits})", [*terms, *arguments]
    if query.queues is None or len(named := _labels_of(query.queues)) > QUEUES_MAX:
        return fits, arguments
    some = " OR ".join(["labels IS NULL", *["instr(labels, ?) > 0"] * len(named)])
    return f"({fits} AND ({some}))", arguments + named


def _labels_of(queues: SomeQueues) -> list[str]:
    """One of them is in the labels of a chunk that has a job of these queues."""
    named = [f"\nq={queue}\n" for queue in sorted(queues.names)]
    return named + [f"\nq={beginning}" for beginning in queues.beginnings]
