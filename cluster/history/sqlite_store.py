"""`HistoryDatabase`, a SQLite connection that reads and writes finished jobs in chunks (many jobs
per row).

sqlite3 releases the GIL at every step, so next to a busy event loop one row per job is slow
(measured: 2,500 jobs/s, against 100,000 in chunks). The package `chunks` defines the encoding.

A chunk holds ids of one band (4096 consecutive ids), so a lookup reads only that band's chunks: a
few under high load, many tiny ones under low load. Each chunk has a summary of its statuses,
queues, names and tags, so a filtered listing skips most chunks. A job that finished twice, such as
a retried dead letter, has two rows; readers take the one with the higher Raft index.

Each reading `HistoryDatabase` belongs to one thread. Threads share a single writing
`HistoryDatabase`, because SQLite before 3.51.3 can corrupt a file when two connections write or
checkpoint at once. Callers must hold a store's `lock`. Buffering and retention are handled
elsewhere.
"""

import bisect
import contextlib
import heapq
import json
import logging
import os
import sqlite3
import threading
import time
import zlib
from collections import OrderedDict
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Self

import msgspec

from cluster.history import hourly_and_daily_totals, schedule_runs, step_journals
from cluster.history.chunks import (
    chunk_signatures_for_search,
    inverted_index,
    job_index,
    metadata_search_index,
)
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import (
    BAND_BITS,
    OTHER_STATUS_BIT,
    STATUS_BITS,
    ChunkInserter,
    RecentChunks,
)
from cluster.history.job_rows_to_records import FinishedBatch
from cluster.history.record_types import (
    FinishedJob,
    HistoryDamagedError,
    HistoryError,
    HistoryQuery,
    ScheduleEventRecord,
    row_bytes,
    without_contents,
)
from cluster.history.schema import (
    check_integrity,
    connect,
    pruning_transaction,
    quarantine_file,
    to_history_error,
    transaction,
)
from cluster.history.transfer import gaps
from cluster.history.transfer.gaps import HistoryGap
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.queues.rows import QueueSet

CACHE_BYTES = 32 << 20
# Limits for one slice of a listing, so that other searches get a turn.
CHUNKS_PER_PAGE = 8192
BANDS_PER_PAGE = 512  # of a search in the job index
PAGE_SECONDS = 0.05
QUEUES_MAX = 20  # with more queues in a filter, chunks are not skipped by queue
CHUNKS_WITH_SIGNATURES = "chunk LEFT JOIN signature ON signature.id = chunk.id"

log = logging.getLogger("quorate.history")


class WriteProgress(NamedTuple):
    """The file's progress. `index_last` is the highest log index written. All jobs finished up to
    entry `complete_to` are present, except for `gaps`. Jobs that finished before `pruned_ms` may
    have been deleted."""

    index_last: int
    complete_to: int
    pruned_ms: int
    gaps: list[HistoryGap]


class _SearchPlan(NamedTuple):
    """A compiled search: a SQL condition for candidate chunks with its arguments, the terms for the
    inverted index, and the chunk id up to which no chunk can match."""

    condition: str
    arguments: list[Any]
    terms: list[inverted_index.Terms]
    no_match_up_to: int


class HistoryDatabase:
    """One connection to the history file, with a chunk cache. Every method may raise
    HistoryError."""

    def __init__(
        self, path: Path, cache_bytes: int = CACHE_BYTES, db: sqlite3.Connection | None = None
    ) -> None:
        self._path = path
        self._db = db or connect(path)
        self._descriptor: int | None = None
        self.lock = threading.RLock()
        self._chunks = ChunkCache(cache_bytes)
        self.recent_chunks = RecentChunks()

    @classmethod
    def open_or_replace(cls, path: Path, now_ms: int) -> Self:
        """Opens the file, replacing it with an empty one if it is corrupt. The log and the peers
        restore the content, and anything that they cannot restore remains a gap."""
        try:
            store = cls(path)
            try:
                check_integrity(store._db, path)
            except HistoryError:
                store.close()
                raise
            return store
        except HistoryDamagedError as error:
            quarantine_path = quarantine_file(path, now_ms)
            log.error(
                "%s; it is set aside as %s, and this node starts a new history file",
                error,
                quarantine_path.name,
            )
            return cls(path)

    @property
    def db(self) -> sqlite3.Connection:
        """The underlying connection, for other queries from the same thread."""
        return self._db

    @contextmanager
    def read_transaction(self) -> Iterator[None]:
        """Runs the block in a read transaction, so a chunk that a query found stays readable even
        if it is pruned or merged meanwhile."""
        if self._db.in_transaction:
            yield
            return
        try:
            self._db.execute("BEGIN")
            yield
        except sqlite3.Error as error:
            raise to_history_error(self._path, "read", error) from error
        finally:
            with suppress(sqlite3.ProgrammingError):  # A reader may end after `close`.
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")

    def index_last(self) -> int:
        """Returns the highest Raft index whose rows are in the file."""
        return self.write_progress().index_last

    def write_progress(self) -> WriteProgress:
        sql = "SELECT index_last, complete_to, pruned_ms FROM progress"
        try:
            index_last, complete_to, pruned_ms = self._read(sql)[0]
            return WriteProgress(index_last, complete_to, pruned_ms, gaps.read(self._db))
        except sqlite3.Error as error:
            raise to_history_error(self._path, "read", error) from error

    def write(
        self,
        batch: FinishedBatch,
        index_last: int,
        *,
        durable: bool,
        events: Sequence[ScheduleEventRecord] = (),
        complete_to: int = 0,
        new_gaps: Sequence[HistoryGap] = (),
        also: Iterable[Callable[[sqlite3.Connection], None]] = (),
    ) -> None:
        """Writes jobs and the file's new progress in one transaction.

        With `durable`, this and all earlier transactions are on disk when it returns.
        """
        try:
            with self.lock, transaction(self._db, durable=durable):
                inserts = ChunkInserter(self._db)
                for part in batch.in_write_order():
                    for start, stop in _bands(part.ids):
                        inserts.ended(part, start, stop)
                    schedule_runs.write(self._db, part.runs(), ())
                schedule_runs.write(self._db, (), events)
                if new_gaps:
                    gaps.add(self._db, new_gaps)
                for extra_write in also:
                    extra_write(self._db)
                inserts.done(index_last, complete_to)
            self.recent_chunks.add(inserts.recent_chunks)
        except sqlite3.Error as error:
            raise to_history_error(self._path, "written", error) from error

    def without_stored(self, batch: FinishedBatch) -> FinishedBatch:
        """Returns the batch without jobs that the file already holds at the same or a later
        index."""
        new_positions: list[int] = []
        indexes = batch.indexes()
        for start, stop in _bands(batch.ids):
            stored_indexes: dict[int, int] = {}
            with self.lock:
                # Decode one chunk at a time: a chunk's size is bounded, but a band's size is not.
                for chunk in self._readable_chunks(batch.ids[start], batch.ids[stop - 1]):
                    for job_id, index in zip(chunk.ids, chunk.indexes, strict=True):
                        stored_indexes[job_id] = max(index, stored_indexes.get(job_id, 0))
            new_positions += [
                position
                for position in range(start, stop)
                if stored_indexes.get(batch.ids[position], -1) < indexes[position]
            ]
        remaining = batch.select(new_positions)
        remaining.earlier_outcomes = (
            None if batch.earlier_outcomes is None else self.without_stored(batch.earlier_outcomes)
        )
        return remaining

    def find(self, job_id: int) -> FinishedJob | None:
        """Returns the latest row of one job."""
        sql = "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
        with self.read_transaction():
            chunk_ids = self._read(sql, (job_id >> BAND_BITS, job_id, job_id))
            latest = _latest([self.chunk(chunk_id) for (chunk_id,) in chunk_ids], job_id)
        return None if latest is None else self._row(*latest)

    def page(
        self, query: HistoryQuery, before_id: int, limit: int, bytes_max: int = 0
    ) -> tuple[list[FinishedJob], int | None]:
        """Returns up to `limit` rows with ids below `before_id`, newest first, and the next
        `before_id` (None at the end).

        The search is limited in chunks and time, so a page before the end may be short or empty.
        The page also ends once its rows exceed `bytes_max`, unless that is 0.
        """
        found: list[FinishedJob] = []
        size = 0
        deadline_s = time.monotonic() + PAGE_SECONDS
        with self.read_transaction(), contextlib.ExitStack() as stack:
            plan = self._plan_search(query)
            max_band, matches = (before_id - 1) >> BAND_BITS, None
            if query.notes is None and query.keys_and_dates is None:
                min_band, bands = self._candidate_bands(plan, max_band)
            else:
                min_band, bands, matches = self._bands_by_job_index(query, max_band)
            for band in stack.enter_context(contextlib.closing(bands)):
                job_ids = None if matches is None else matches.get(band, set())
                chunk_outlines = self._outlines(plan, band, before_id, job_ids)
                for chunk, position in merge_newest_first(
                    chunk_outlines, self.chunk, query, before_id
                ):
                    found.append(self._row(chunk, position))
                    size += row_bytes(found[-1])
                    if len(found) == limit or 0 < bytes_max < size:
                        return found, found[-1].job_id
                if time.monotonic() > deadline_s:
                    return found, band << BAND_BITS
        return found, (min_band << BAND_BITS if min_band else None)

    def _outlines(
        self, plan: _SearchPlan, band: int, before_id: int, job_ids: set[int] | None
    ) -> list[ChunkMetadata]:
        """Returns the chunks of a band. `job_ids` are the only indexed jobs that may match."""
        condition, arguments = plan.condition, plan.arguments
        if job_ids is not None:
            condition = (
                f"iif({job_index.UNINDEXED_SQL} OR EXISTS (SELECT 1 FROM json_each(?)"
                f" WHERE value BETWEEN first_id AND last_id), {condition}, 0)"
            )
            arguments = [json.dumps([*job_ids]), *arguments]
        rows = self._read(
            f"SELECT chunk.id, first_id, last_id, last_index, {condition} FROM "
            f"{CHUNKS_WITH_SIGNATURES} WHERE band = ? AND first_id < ? ORDER BY last_id DESC",
            (*arguments, band, before_id),
        )
        return [ChunkMetadata(*row) for row in rows]

    def _bands_by_job_index(
        self, query: HistoryQuery, max_band: int
    ) -> tuple[int, Generator[int], job_index.Matches]:
        """Works like `_candidate_bands`, and also returns the matches in the job index."""
        ((top,),) = self._read(
            "SELECT ifnull(max(band), 0) FROM chunk WHERE band <= ?", (max_band,)
        )
        min_band = max(top - BANDS_PER_PAGE, 0)
        matches = job_index.matches(self._db, query, min_band, top)
        # Notes are left out, because checking them costs too much to repeat it for each page.
        condition, arguments = _condition(msgspec.structs.replace(query, notes=None))
        ((unindexed,),) = self._read(
            f"SELECT json_group_array(DISTINCT band) FROM {CHUNKS_WITH_SIGNATURES} WHERE"
            f" {job_index.UNINDEXED_SQL} AND +band BETWEEN ? AND ? AND {condition}",
            (min_band, top, *arguments),
        )
        bands = sorted({*matches, *json.loads(unindexed)}, reverse=True)
        return min_band, _merge_bands(bands, ()), matches

    def _plan_search(self, query: HistoryQuery) -> _SearchPlan:
        condition, arguments = _condition(query)
        no_match_up_to = 0
        if query.queue is not None and query.name is not None:
            no_match_up_to = hourly_and_daily_totals.no_match_up_to(
                self._db, query.queue, query.name
            )
            condition += f" AND chunk.id > {no_match_up_to}"
        return _SearchPlan(condition, arguments, inverted_index.query_terms(query), no_match_up_to)

    def _candidate_bands(self, plan: _SearchPlan, max_band: int) -> tuple[int, Generator[int]]:
        """Finds the bands (ranges of 4096 job ids) that may have matches for a search, from
        `max_band` downwards. Returns the lowest band that was searched (0 if all were), and the
        bands found."""
        ((posted_to, overflow_id),) = self._read(
            "SELECT posted_to, (SELECT id FROM chunk WHERE id > posted_to LIMIT 1 OFFSET ?)"
            " FROM progress",
            (CHUNKS_PER_PAGE,),
        )
        if plan.terms and overflow_id is None:
            indexed_bands = (
                inverted_index.bands(self._db, plan.terms, max_band)
                if plan.no_match_up_to < posted_to
                else ()
            )
            unindexed_bands = self._read(
                f"SELECT DISTINCT band FROM {CHUNKS_WITH_SIGNATURES} WHERE chunk.id > ? AND +band "
                f"<= ? AND {plan.condition} ORDER BY +band DESC",
                (posted_to, max_band, *plan.arguments),
            )
            return 0, _merge_bands(indexed_bands, unindexed_bands)
        below = self._read(
            "SELECT band FROM chunk WHERE band <= ? ORDER BY band DESC LIMIT 1 OFFSET ?",
            (max_band, CHUNKS_PER_PAGE),
        )
        min_band = below[0][0] if below else 0
        # Iterate lazily, because rare matches can be thousands of chunks apart.
        bands = self._db.execute(
            f"SELECT DISTINCT band FROM {CHUNKS_WITH_SIGNATURES} WHERE band BETWEEN ? AND ? AND "
            f"{plan.condition} ORDER BY band DESC",
            (min_band, max_band, *plan.arguments),
        )
        return min_band, _merge_bands((), bands)

    def runs(
        self, schedule_id: str, nominal_ms: int | None, before_id: int, limit: int
    ) -> list[FinishedJob]:
        """Returns a schedule's finished jobs below `before_id`, newest first, optionally only for
        one occurrence."""
        try:
            ids = schedule_runs.run_ids(self._db, schedule_id, nominal_ms, before_id, limit)
        except sqlite3.Error as error:
            raise to_history_error(self._path, "read", error) from error
        found = [self.find(job_id) for job_id in ids]
        return [row for row in found if row is not None]

    def runs_by_date(
        self, schedule_id: str, from_ms: int, until_ms: int, limit: int
    ) -> list[FinishedJob]:
        """Returns a schedule's finished jobs with nominal times in [from_ms, until_ms), without
        their contents."""
        try:
            ids = schedule_runs.run_ids_by_date(self._db, schedule_id, from_ms, until_ms, limit)
        except sqlite3.Error as error:
            raise to_history_error(self._path, "read", error) from error
        return [without_contents(row) for row in map(self.find, ids) if row is not None]

    def events(self, schedule_id: str, before_seq: int, limit: int) -> list[ScheduleEventRecord]:
        """Returns a schedule's events before `before_seq`, newest first."""
        try:
            return schedule_runs.events(self._db, schedule_id, before_seq, limit)
        except (sqlite3.Error, msgspec.MsgspecError) as error:
            raise to_history_error(self._path, "read", error) from error

    def step_journal(self, job_id: int, wanted: Container[int] = ()) -> Function | None:
        """Returns the step journal of a finished durable function, if it is stored."""
        try:
            with self.read_transaction():
                return step_journals.read(self._db, job_id, wanted)
        except (sqlite3.Error, msgspec.MsgspecError, zlib.error) as error:
            raise to_history_error(self._path, "read", error) from error

    def step_sizes(self, job_ids: Sequence[int]) -> dict[int, int]:
        with self.read_transaction():
            return step_journals.sizes(self._db, job_ids)

    def stored_steps(
        self, job_id: int, copies: step_journals.JournalCopies
    ) -> step_journals.StoredSteps | None:
        with self.read_transaction():
            rows = step_journals.read_stored(self._db, [job_id], copies)
        return next(iter(rows), None)

    def steps_after(self, job_id: int) -> list[step_journals.StoredSteps]:
        """Returns the stored steps of the next jobs with higher ids. The result is empty at the
        end."""
        try:
            return step_journals.page(self._db, job_id)
        except sqlite3.Error as error:
            raise to_history_error(self._path, "read", error) from error

    def prune(
        self,
        finished_before_ms: int,
        chunks_max: int,
        functions_before_ms: int = 0,
        held: Iterable[int] = (),
    ) -> tuple[int, int]:
        """Deletes up to `chunks_max` chunks whose jobs all finished before the cutoff, and as
        many expired schedule events and step journals. Returns the number of chunks and of other
        rows. The chunks `held` stay."""
        try:
            with self.lock, pruning_transaction(self._db):
                hourly_and_daily_totals.prune(self._db, finished_before_ms)
                (chunk_ids,) = self._db.execute(
                    "SELECT json_group_array(id) FROM (SELECT id FROM chunk WHERE finished_ms < ?"
                    " AND id NOT IN (SELECT value FROM json_each(?))"
                    " ORDER BY finished_ms, id LIMIT ?)",
                    (finished_before_ms, json.dumps([*held]), chunks_max),
                ).fetchone()
                schedule_runs.prune_runs(self._db, finished_before_ms, chunk_ids)
                chunks = self._db.execute(
                    "DELETE FROM chunk WHERE id IN (SELECT value FROM json_each(?))", (chunk_ids,)
                ).rowcount
                events = schedule_runs.prune_events(self._db, finished_before_ms, chunks_max)
                functions_before_ms = max(functions_before_ms, finished_before_ms)
                events += step_journals.prune(self._db, functions_before_ms, chunks_max - events)
                if chunks:
                    self._db.execute(
                        "UPDATE progress SET pruned_ms = max(pruned_ms, ?)", (finished_before_ms,)
                    )
        except sqlite3.Error as error:
            raise to_history_error(self._path, "pruned", error) from error
        return chunks, events

    @property
    def cached_bytes(self) -> int:
        return self._chunks.size_bytes

    def limit_cache(self, bytes_max: int) -> None:
        self._chunks.bytes_max = min(self._chunks.bytes_max, bytes_max)

    def forget(self) -> None:
        """Clears the chunk cache, which may hold chunks of a transaction that was rolled back."""
        self._chunks.clear()

    def descriptor(self) -> int:
        """Returns a descriptor of the file. Closing it drops all of this process's locks on the
        file, so only the connection that is closed last may have one."""
        if self._descriptor is None:
            self._descriptor = os.open(self._path, os.O_RDWR)
        return self._descriptor

    def close(self) -> None:
        self._db.close()
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def reopen(self) -> None:
        """Reconnects after `close`, to the file that is now at the path."""
        self._chunks.clear()
        self.recent_chunks.clear()
        self._db = connect(self._path)

    def _readable_chunks(self, first_id: int, last_id: int) -> Iterator[Chunk]:
        """Yields the chunks that overlap a range of job ids within one band. Damaged chunks are
        skipped, and a later lookup reports the damage."""
        sql = "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
        for (chunk_id,) in self._read(sql, (first_id >> BAND_BITS, last_id, first_id)):
            with contextlib.suppress(HistoryDamagedError):
                yield self.chunk(chunk_id)

    def _row(self, chunk: Chunk, position: int) -> FinishedJob:
        try:
            return chunk.row(position)
        except msgspec.MsgspecError as error:
            raise to_history_error(self._path, "decoded", error) from error

    def chunk(self, chunk_id: int) -> Chunk:
        """Returns a decoded chunk, or an empty one if it was pruned meanwhile."""
        cached = self._chunks.get(chunk_id)
        if cached is not None:
            return cached
        blobs = self._read("SELECT form, rows, sum FROM chunk WHERE id = ?", (chunk_id,))
        if not blobs:
            return Chunk.empty()
        format_code, blob, checksum = blobs[0]
        try:
            if zlib.crc32(blob) != checksum:
                raise ValueError(f"the history's chunk {chunk_id} has a wrong checksum")
            decoded = Chunk.decode(format_code, blob)
        except (zlib.error, msgspec.MsgspecError, ValueError) as error:
            damage = to_history_error(self._path, "decoded", error)
            if isinstance(damage, HistoryDamagedError):
                damage.chunk_id = chunk_id
            raise damage from error
        self._chunks.put(chunk_id, decoded)
        return decoded

    def _read(self, sql: str, arguments: Sequence[Any] = ()) -> list[Any]:
        try:
            return self._db.execute(sql, arguments).fetchall()
        except sqlite3.Error as error:
            raise to_history_error(self._path, "read", error) from error


def _bands(ids: Sequence[int]) -> Iterator[tuple[int, int]]:
    """Splits sorted ids at band boundaries, yielding (start, stop) positions."""
    start = 0
    while start < len(ids):
        band_end_id = ((ids[start] >> BAND_BITS) + 1) << BAND_BITS
        stop = bisect.bisect_left(ids, band_end_id, start)
        yield start, stop
        start = stop


def _merge_bands(indexed_bands: Iterable[int], rows: Iterable[tuple[int]]) -> Generator[int]:
    """Merges two descending sequences of bands and drops duplicates."""
    previous = -1
    for band in heapq.merge(indexed_bands, (band for (band,) in rows), reverse=True):
        if band != previous:
            yield band
        previous = band


def _latest(chunks: Sequence[Chunk], job_id: int) -> tuple[Chunk, int] | None:
    """Returns the chunk and position of a job's latest row."""
    latest: tuple[Chunk, int] | None = None
    index = -1
    for chunk in chunks:
        position = chunk.find(job_id)
        if position is not None and chunk.indexes[position] > index:
            latest, index = (chunk, position), chunk.indexes[position]
    return latest


def _condition(query: HistoryQuery) -> tuple[str, list[Any]]:
    """Returns a SQL condition, with its arguments, for chunks that may have matching rows."""
    signature_terms = chunk_signatures_for_search.required_hashes(query)
    labels, arguments = ["1"], list[Any]()
    if query.status is not None:
        labels.append("statuses & ? != 0")
        arguments.append(STATUS_BITS.get(query.status, OTHER_STATUS_BIT))
    for kind, value in (("q", query.queue), ("n", query.name), ("t", query.tag)):
        if value is not None:
            labels.append("(labels IS NULL OR instr(labels, ?) > 0)")
            arguments.append(f"\n{kind}={value}\n")
    signature_sql = " AND ".join(["1", *["instr(said, ?) > 0"] * len(signature_terms)])
    condition, arguments = (
        f"iif(said IS NULL, {' AND '.join(labels)}, {signature_sql})",
        arguments + signature_terms,
    )
    if query.notes is not None:
        notes_sql, terms = metadata_search_index.condition(query.notes)
        condition, arguments = f"({notes_sql} AND {condition})", [*terms, *arguments]
    if query.keys_and_dates is not None:
        condition = f"(+finished_ms >= {query.keys_and_dates.finished[0]:d} AND {condition})"
    if query.created_by is not None:
        condition = f"({condition} AND (labels IS NULL OR instr(labels, ?) > 0))"
        arguments.append(query.created_by)
    if query.queues is None or len(queue_labels := _labels_of(query.queues)) > QUEUES_MAX:
        return condition, arguments
    queues_sql = " OR ".join(["labels IS NULL", *["instr(labels, ?) > 0"] * len(queue_labels)])
    return f"({condition} AND ({queues_sql}))", arguments + queue_labels


def _labels_of(queues: QueueSet) -> list[str]:
    """Returns the substrings to look for in a chunk's summary text to find jobs of these queues.
    Every chunk with such a job contains at least one of them."""
    exact = [f"\nq={queue}\n" for queue in sorted(queues.names)]
    return exact + [f"\nq={prefix}" for prefix in queues.beginnings]


class ChunkMetadata(NamedTuple):
    """A chunk's metadata, available without decoding it. `may_match` means that it may match the
    query."""

    chunk_id: int
    first_id: int
    last_id: int
    last_index: int
    may_match: bool


def merge_newest_first(
    outlines: Sequence[ChunkMetadata],
    read: Callable[[int], Chunk],
    query: HistoryQuery,
    before_id: int,
) -> Iterator[tuple[Chunk, int]]:
    """Lazily merges the chunks of one band (4096 job ids) into a listing. Yields (chunk, position)
    for matching rows with ids below `before_id`, highest id first. `outlines` must list all chunks
    of the band by descending last id.

    A band can have thousands of overlapping chunks. A job that finished twice has a row in two of
    them, and only the later row counts. A chunk is read when the merge reaches its highest id. A
    chunk that cannot match the query is read only if it might supersede a matching row.
    """
    overlapping: list[ChunkMetadata] = []  # chunks that may hold the current job
    # heap of each candidate chunk's next row
    heads: list[tuple[int, int, int, Chunk, Iterator[int]]] = []
    # Pin decoded chunks while their id range covers the current job. Each is checked for every job,
    # and together they may exceed the cache.
    pinned: dict[int, Chunk] = {}

    def once(chunk_id: int) -> Chunk:
        if chunk_id not in pinned:
            pinned[chunk_id] = read(chunk_id)
        return pinned[chunk_id]

    next_outline = 0
    while True:
        while next_outline < len(outlines) and not (
            heads and outlines[next_outline].last_id < -heads[0][0]
        ):
            outline = outlines[next_outline]
            next_outline += 1
            overlapping.append(outline)
            if outline.may_match:
                chunk = once(outline.chunk_id)
                _push(heads, next_outline, chunk, iter(reversed(chunk.matching(query, before_id))))
        if not heads:
            return
        job_id, index, number, chunk, positions = heapq.heappop(heads)
        position = chunk.find(-job_id)
        _push(heads, number, chunk, positions)
        if passed := [each for each in overlapping if each.first_id > -job_id]:
            overlapping = [each for each in overlapping if each.first_id <= -job_id]
            for each in passed:
                pinned.pop(each.chunk_id, None)
        if position is not None and not _is_superseded(-job_id, -index, overlapping, once):
            yield chunk, position


def _push(
    heads: list[tuple[int, int, int, Chunk, Iterator[int]]],
    number: int,
    chunk: Chunk,
    positions: Iterator[int],
) -> None:
    position = next(positions, None)
    if position is not None:
        row = (-chunk.ids[position], -chunk.indexes[position], number, chunk, positions)
        heapq.heappush(heads, row)


def _is_superseded(
    job_id: int, index: int, overlapping: Sequence[ChunkMetadata], read: Callable[[int], Chunk]
) -> bool:
    """Returns whether the job finished again after log entry `index`."""
    for outline in overlapping:
        if outline.last_index > index:
            chunk = read(outline.chunk_id)
            position = chunk.find(job_id)
            if position is not None and chunk.indexes[position] > index:
                return True
    return False


class ChunkCache:
    """One connection's LRU cache of decoded chunks, limited by their memory use.

    A cached chunk grows as its columns are unpacked, and reports that through `on_growth`. The
    cache is not thread-safe.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._chunks: OrderedDict[int, Chunk] = OrderedDict()
        self._sizes: dict[int, int] = {}
        self.size_bytes = 0

    def get(self, chunk_id: int) -> Chunk | None:
        found = self._chunks.get(chunk_id)
        if found is not None:
            self._chunks.move_to_end(chunk_id)
        return found

    def put(self, chunk_id: int, chunk: Chunk) -> None:
        if not self.bytes_max:  # caching is disabled
            return
        self._chunks[chunk_id] = chunk
        self._sizes[chunk_id] = 0
        chunk.on_growth = partial(self._grow, chunk_id)
        self._grow(chunk_id, chunk.memory_bytes())

    def clear(self) -> None:
        while self._chunks:
            self._drop_oldest()

    def _grow(self, chunk_id: int, size_bytes: int) -> None:
        self._sizes[chunk_id] += size_bytes
        self.size_bytes += size_bytes
        while self.size_bytes > self.bytes_max and self._chunks:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        """Evicts the least recently used chunk. A reader that holds it can keep using it."""
        chunk_id, chunk = self._chunks.popitem(last=False)
        chunk.on_growth = None
        self.size_bytes -= self._sizes.pop(chunk_id)
