"""`History`, which moves finished jobs from the event loop to SQLite without blocking the loop.

`add` only buffers a reference to the jobs that a log entry finished. A writer thread encodes the
buffer as chunks and writes them every few tenths of a second. A row is readable as soon as `add`
returns: first from the buffer, then from the file. A crash loses unsynced rows, but the log is
truncated only up to the index that `flushed` confirmed, so an idempotent replay restores them.

The writer splits a backlog into small transactions, and makes room in the disk budget before each.
If it lags behind, the node applies entries more slowly (`on_lag`).

While it cannot write, rows accumulate in memory up to a limit. Beyond it, rows are dropped with a
critical log message and `flushed` raises, so that the log keeps the entries that the history is
missing. A restart replays those entries, or `fetch_dropped` has the peers supply their rows.
"""

import asyncio
import builtins
import contextlib
import functools
import itertools
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from heapq import merge
from itertools import chain
from pathlib import Path
from typing import Protocol, Self, cast

from cluster.clock import Clock, SystemClock
from cluster.history import erased_ids, hourly_and_daily_totals
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.erasing import erasure_steps
from cluster.history.job_rows_to_records import (
    FinishedBatch,
    job_ids_of,
    size_bytes,
    spilled_bytes,
    to_history_record,
)
from cluster.history.pool_size_samples import WorkerCountHistory
from cluster.history.pruning_and_merging import HistoryMaintenance
from cluster.history.record_types import (
    FinishedJob,
    HistoryError,
    HistoryQuery,
    ScheduleEventRecord,
    exceeds,
    until_exceeding,
    without_contents,
)
from cluster.history.retention.policy import Retention
from cluster.history.retention.pruner import WRITE_BYTES
from cluster.history.schedule_runs import index_of
from cluster.history.sqlite_store import PAGE_SECONDS, HistoryDatabase
from cluster.history.step_journals import JournalCopies, StepJournalHistory
from cluster.history.transfer.gap_tracker import GapTracker
from cluster.history.transfer.gaps import HistoryGap, total_entries
from cluster.history.transfer.send_and_receive_thread import HistoryTransfer
from cluster.machine.effects import EndedJobs, EndedRun, Finished
from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates
from cluster.machine.stored.erasures.rows import Erasure, unpack_ids
from cluster.machine.stored.jobs.lifecycle import FAILED, STATUS
from cluster.machine.stored.jobs.tables.notes import Search
from cluster.machine.stored.queues.rows import QueueSet
from cluster.utils.auto_slots import AutoSlots
from cluster.utils.node_warning import NodeWarning
from cluster.vitals.throttle_background_threads import UNTHROTTLED, ThreadThrottle

IDS_PER_READ = 50
BATCH_WAIT_SECONDS = 0.2  # how long the writer waits to batch more rows with the first
BATCH_ROWS = 8192  # the writer stops waiting at this many rows
PIECE_ROWS = 5_000  # A longer list is split, so that its lazy runs do not get rows all at once.
BUFFER_ROWS_MAX = 500_000
BUFFER_BYTES_MAX = 256 << 20  # counted only while writing fails or has to make room
BUFFER_MEMORY_DIVISOR = 4  # The buffer also stays within this part of the memory limit.
LAG_CHECK_ROWS = 64  # During a write, the buffer is measured each time it has grown by this much.
LAG_SECONDS_MAX = 1.0  # A write that hangs must not stop the node.
RETRY_SECONDS = 1.0  # after a failed write
ID_MAX = (1 << 63) - 1

log = logging.getLogger("quorate.history")

_Entries = list[tuple[int, Sequence[Finished]]]  # by log index
_Waiter = tuple[asyncio.AbstractEventLoop, "asyncio.Future[None]"]


IDS_PER_LOOKUP = 50  # Ids that are looked up before other searches get a turn.


class History(metaclass=AutoSlots):
    """The finished jobs of this node. All methods are called from one event loop."""

    def __init__(self, path: Path, retention_ms: int, clock: Clock) -> None:
        self.path = path
        self._clock = clock
        self._writer_store = self._open_writer()
        progress = self._writer_store.write_progress()
        self._index_at_open = progress.index_last
        self.was_used = progress.index_last > 0  # The file has data from before this start.
        self._index_written = self._index_at_open
        self._index_added = 0
        self._missing = GapTracker(progress)
        self.copies = JournalCopies(path.parent, lambda: self.pruner.retention.budgets)
        self.exchange = HistoryTransfer(
            path, self._writer_store, self._missing, self._notify_gap, self.copies
        )
        self._readers = HistoryReaders(path, self.exchange.retry_after_repair, self._open_reader)
        self.search = self._readers.search  # runs other modules' queries in the search thread
        self.step_journals, self.worker_counts = (
            StepJournalHistory(self._readers, self.copies),
            WorkerCountHistory(),
        )
        with self._writer_store.read_transaction():
            self._erasures_at_open = erased_ids.read(self._writer_store.db)
        self.erased = erased_ids.ErasedIds()
        self.erased.add(unpack_ids(b"".join(self._erasures_at_open.values())))
        self.erased_to = 0  # The file has no row of the erasures up to this number.
        self.last_known_erasure = max(self._erasures_at_open, default=0)
        self.exchange.is_erased = self._is_erased
        self.ids = StoredIds(self._readers, self.erased)
        self._maintenance = HistoryMaintenance(
            path, self._writer_store, retention_ms, clock, self._open_reader(0)
        )
        self.speed_up_maintenance = self._maintenance.speed_up
        self.pruner = self._maintenance.pruner
        self.exchange.readers = (*self._readers.stores, self._maintenance.reader)
        self.exchange.make_room = self._maintenance.make_room
        self._maintenance.all_readers = self.exchange.all_readers
        self._first_dropped_index: int | None = None  # first log index whose rows were dropped
        self._last_dropped_index = 0
        self._fetching_dropped: list[tuple[int, int]] = []  # ranges of log entries
        self._deleted_tenants: dict[
            str, tuple[int, int]
        ] = {}  # by tenant: the index and time of `hide`
        # the arguments of `keep_only`
        self._keep_only_arguments: tuple[frozenset[str], int] | None = None
        self._changed = threading.Condition()  # guards the attributes below
        self._buffer = WriteBuffer()
        self._writing = WriteBuffer()
        self._events: list[ScheduleEventRecord] = []  # buffered schedule events
        self._events_writing: list[ScheduleEventRecord] = []
        self._waiters: list[_Waiter] = []
        self._gap_listeners: list[Callable[[], None]] = []
        # Gets a future when the buffer is full. No rows should be added until that is done.
        self.on_lag: Callable[[asyncio.Future[None]], object] = lambda caught_up: None
        self._caught_up: asyncio.Future[None] | None = None
        self._replaying = False  # the buffer has rows that the file may hold already
        self._closing = False
        self._failing = False
        self.write_error = ""  # The reason, while writes are failing.
        self._is_behind = False  # The current write had to make room.
        self._counts = dict.fromkeys(("rows_written", "write_errors", "rows_lost"), 0)
        self._start_threads()

    def _open_writer(self) -> HistoryDatabase:
        return HistoryDatabase.open_or_replace(self.path, self._clock.now_ms())

    def _open_reader(self, cache_bytes: int) -> HistoryDatabase:
        return HistoryDatabase(self.path, cache_bytes)

    def _start_threads(self) -> None:
        """Starts the writer and the maintenance. Simulations replace this and `_join_writer`."""
        self._writer = threading.Thread(target=self._run, name="history-writer", daemon=True)
        self._writer.start()
        self._maintenance.start()

    def _join_writer(self) -> None:
        self._writer.join()

    @classmethod
    def open(cls, path: Path | str, retention_ms: int, clock: Clock | None = None) -> Self:
        """Opens or creates the file; `retention_ms` 0 keeps everything. Raises HistoryError."""
        return cls(Path(path), retention_ms, clock or SystemClock())

    def retain(self, retention: Retention) -> None:
        """Sets what the history keeps, and fits its caches to the node's memory."""
        self._maintenance.retain(retention)
        for store in self._readers.stores:
            store.limit_cache(retention.budgets.cold_memory_bytes)

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        """Buffers the jobs that log entry `index` finished. Never blocks and never raises."""
        is_under_pressure = self._failing or self._buffer.rows >= BUFFER_ROWS_MAX
        if self._is_behind and self._spare_bytes() <= 0:
            is_under_pressure = True
        if is_under_pressure and not self._has_room(index, finished):
            return
        with self._changed:
            buffer = self._buffer
            if index <= self._index_at_open:
                self._replaying = True
            self._mark_applied(index)
            is_first = not buffer.rows
            buffer.add(index, finished)
            if is_first or buffer.rows >= BATCH_ROWS:
                self._changed.notify()
            if self._writing.rows and buffer.rows >= buffer.check_at:
                self._check_lag()

    def _check_lag(self) -> None:
        """Calls `on_lag` if the buffer has filled during one write. The caller holds the lock."""
        if self._buffer.size() < self.pruner.retention.budgets.cold_memory_bytes or self._failing:
            self._buffer.check_at = self._buffer.rows + LAG_CHECK_ROWS
        elif self._caught_up is None or self._caught_up.done():
            loop = asyncio.get_running_loop()
            self._caught_up = loop.create_future()
            loop.call_later(LAG_SECONDS_MAX, self._caught_up.cancel)
            self.on_lag(self._caught_up)

    def add_schedule_events(self, index: int, events: Sequence[ScheduleEventRecord]) -> None:
        """Buffers the schedule events of log entry `index`. Never blocks and never raises."""
        is_under_pressure = self._failing or len(self._events) >= BUFFER_ROWS_MAX
        if is_under_pressure and not self._has_room(index, (), len(events)):
            return
        with self._changed:
            self._mark_applied(index)
            self._events += events
            self._changed.notify()

    def skip_to(self, index: int, until_ms: int) -> None:
        """Records a gap for the entries up to `index` that this node never applied, as after
        installing a snapshot. All jobs in the gap finished at or before `until_ms`."""
        with self._changed:
            if not self._missing.skip_to(index, until_ms):
                return
            self._index_added = max(self._index_added, index)
            self._first_dropped_index = None  # the gap covers the dropped rows
            self._changed.notify()
        gap = self._missing.gaps[-1]
        log.warning(
            "the job history %s lacks the jobs that finished in log entries %d to %d",
            self.path,
            gap[0],
            gap[2],
        )
        self._notify_gap()

    def fetch_dropped(self, until_ms: int) -> None:
        """Turns the rows that did not fit in memory into a gap. The peers may lack them too, so
        `flushed` keeps raising until the gap is filled."""
        if (first := self._first_dropped_index) is not None:
            self._fetching_dropped.append((first, self._last_dropped_index))
            with self._changed:
                self._missing.complete_to = min(self._missing.complete_to, first - 1)
                self.skip_to(self._last_dropped_index, until_ms)

    def _notify_gap(self) -> None:
        with self._changed:
            self._replaying = True  # a peer may deliver buffered rows before we write them
        for listener in self._gap_listeners:
            listener()

    def on_gap(self, listener: Callable[[], None]) -> None:
        """Registers a listener that is called on the event loop when a new gap appears."""
        self._gap_listeners.append(listener)

    @property
    def complete_to(self) -> int:
        """The log index up to which every entry is recorded, or lies in a known gap."""
        return self._missing.complete_to

    @property
    def gaps(self) -> Sequence[HistoryGap]:
        """The known gaps: ranges of log entries whose finished jobs this node is missing, in log
        order."""
        return self._missing.gaps

    @property
    def is_complete(self) -> bool:
        """Whether the history has every finished job within the retention period."""
        return not self._missing.gaps and self._first_dropped_index is None

    def missing_ranges(self, index: int) -> tuple[tuple[int, int], ...]:
        """Returns the missing ranges up to entry `index` as (first, last), including dropped
        rows."""
        ranges = [gap.entries for gap in self._missing.gaps]
        if self._first_dropped_index is not None:
            ranges.append((self._first_dropped_index, index))
        return tuple((first, min(last, index)) for first, last in ranges if first <= index)

    def retention_cutoff_ms(self) -> int:
        """Returns the time before which this node keeps no finished jobs, because of their age or
        for lack of space; 0 if all are kept. Such jobs are not fetched from peers."""
        now_ms, dropped_ms = self._clock.now_ms(), min(self.pruner.dropped)
        cutoff_ms = self.pruner.retention.cutoff_ms(now_ms)
        if self.pruner.retention.protects_some:
            return cutoff_ms
        return max(cutoff_ms, dropped_ms + 1) if 0 < dropped_ms < now_ms else cutoff_ms

    def retention_reached_ms(self) -> tuple[int, int]:
        """Returns how far back successes and failures are complete, if a lack of disk space has
        made that shorter than configured, and otherwise 0."""
        return self.pruner.retention.reached_ms(self.pruner.dropped, self._clock.now_ms())

    def warnings(self) -> builtins.list[NodeWarning]:
        """Returns a warning while the retention is shorter than configured."""
        reached = self.retention_reached_ms()
        if not any(reached):
            return []
        successes, failures = (
            _age_text(each) if each else "the full retention" for each in reached
        )
        return [
            NodeWarning(
                "history.retention",
                f"for lack of disk space, this node's history reaches back {successes} for "
                f"successful jobs and {failures} for failed jobs: enlarge the volume, or lower "
                "history_retention_days",
            )
        ]

    def get(self, job_id: int) -> FinishedJob | None:
        """Returns the job's row if it is still in the write buffer. Does not read the file."""
        with self._changed:
            row = self._buffer.find(job_id)
            other = self._writing.find(job_id)
        return self.visible(row if other is None else _latest(row, other))

    def visible(self, row: FinishedJob | None) -> FinishedJob | None:
        if row is None or row.job_id in self.erased:
            return None
        if not (self._deleted_tenants or self._keep_only_arguments):
            return row
        return None if self._is_hidden(row.queue, row.index, row.finished_ms) else row

    def _is_erased(self, job_id: int, name: str, index: int, at_ms: int) -> bool:
        if job_id in self.erased:
            return True
        return bool(self._deleted_tenants) and self._is_hidden(name, index, at_ms)

    def _is_hidden(self, name: str, index: int, at_ms: int) -> bool:
        """Returns whether a row of this queue or schedule belongs to a tenant that was deleted
        since, or that stayed in the cell from which this one was split."""
        tenant, dot, _ = name.partition(".")
        if (
            self._keep_only_arguments
            and at_ms <= self._keep_only_arguments[1]
            and not (dot and tenant in self._keep_only_arguments[0])
        ):
            return True
        deletion = self._deleted_tenants.get(tenant) if dot else None
        return deletion is not None and index <= deletion[0] and at_ms <= deletion[1]

    async def lookup(self, job_id: int) -> FinishedJob | None:
        """Returns a job's row from the buffer or the file; None if it never finished or was pruned.

        Raises HistoryError when the file cannot be read.
        """
        return (await self.lookup_many((job_id,))).get(job_id)

    async def lookup_many(self, job_ids: Iterable[int]) -> dict[int, FinishedJob]:
        """Like `lookup`, with one read of the file. Pass at most IDS_PER_READ ids, because other
        lookups wait meanwhile."""
        rows = {job_id: self.get(job_id) for job_id in job_ids}
        to_read = [
            job_id
            for job_id, row in rows.items()
            if row is None or row.index <= self._index_at_open
        ]
        if to_read:
            stored = await self._readers.look_up(lambda store: [*map(store.find, to_read)])
            for job_id, row in zip(to_read, stored, strict=True):
                if row is not None:
                    rows[job_id] = self.visible(_latest(rows[job_id], row))
        return {job_id: row for job_id, row in rows.items() if row is not None}

    async def queues_of(self, job_ids: Iterable[int]) -> dict[int, str]:
        """Returns the queues of those jobs that `lookup` would find. Raises HistoryError."""

        def read(ids: Iterable[int], store: HistoryDatabase) -> dict[int, str]:
            return {each: row.queue for each in ids if (row := store.find(each)) is not None}

        wanted = {each for each in job_ids if each not in self.erased}
        queues = {each: row.queue for each in wanted if (row := self.get(each)) is not None}
        stored = sorted(wanted - queues.keys())
        for start in range(0, len(stored), IDS_PER_READ):
            queues |= await self._readers.look_up(
                partial(read, stored[start : start + IDS_PER_READ])
            )
        return queues

    async def list(
        self,
        status: str | None = None,
        queue: str | None = None,
        name: str | None = None,
        tag: str | None = None,
        before_id: int | None = None,
        limit: int = 100,
        queues: QueueSet | None = None,
        notes: Search | None = None,
        keys_and_dates: KeysAndDates | None = None,
        bytes_max: int = 0,
        created_by: str | None = None,
    ) -> builtins.list[FinishedJob]:
        """Returns up to `limit` matching rows with ids below `before_id`, highest id first.

        A shorter list means that there are no more, unless it `exceeds` `bytes_max`. Raises
        HistoryError when the file cannot be read.
        """
        query = HistoryQuery(
            status=status,
            queue=queue,
            name=name,
            tag=tag,
            queues=queues,
            notes=notes,
            keys_and_dates=keys_and_dates,
            created_by=created_by,
        )
        end_id = ID_MAX if before_id is None else before_id
        # Read the buffer before the file, so that a row written in between is seen twice instead of
        # missed.
        with self._changed:
            buffered = self._writing.followed_by(self._buffer)
        stored: dict[int, FinishedJob] = {}
        next_id: int | None = end_id
        while next_id is not None and len(stored) < limit:
            page = functools.partial(
                HistoryDatabase.page,
                query=query,
                before_id=next_id,
                limit=limit,
                bytes_max=bytes_max,
            )
            rows, next_id = await self._readers.search(page)
            for row in rows:
                newer = buffered.find(row.job_id)
                if (newer is None or newer.index <= row.index) and self.visible(row):
                    stored[row.job_id] = row
            if exceeds(stored.values(), bytes_max):
                break
        newest = itertools.islice(filter(self.visible, buffered.newest(query, end_id)), limit)
        for row in until_exceeding(newest, bytes_max):
            stored.setdefault(row.job_id, row)
        job_ids = sorted(stored, reverse=True)[:limit]
        return until_exceeding(map(stored.__getitem__, job_ids), bytes_max)

    async def unmatched(self, queries: Sequence[HistoryQuery]) -> set[int]:
        """Returns the positions of queries that certainly match no row. The search is limited in
        time, so it may leave some out. Raises HistoryError."""
        with self._changed:  # The buffer comes first, as in `list`.
            buffered = self._writing.followed_by(self._buffer)

        def search(store: HistoryDatabase) -> set[int]:
            found = set()
            deadline_s = time.monotonic() + PAGE_SECONDS
            for position, query in enumerate(queries):
                is_buffered = next(buffered.newest(query, ID_MAX), None) is not None
                if not is_buffered and store.page(query, ID_MAX, 1) == ([], None):
                    found.add(position)
                if time.monotonic() > deadline_s:
                    break
            return found

        return await self._readers.search(search)

    async def runs(
        self,
        schedule_id: str,
        nominal_ms: int | None = None,
        before_id: int | None = None,
        limit: int = 100,
    ) -> Sequence[FinishedJob]:
        """Returns a schedule's finished jobs, newest first, optionally only for the occurrence at
        `nominal_ms`. Raises HistoryError when the file cannot be read."""
        end_id = ID_MAX if before_id is None else before_id
        with self._changed:
            buffered = self._writing.followed_by(self._buffer)
        found = {row.job_id: row for row in buffered.runs(schedule_id, nominal_ms, end_id)}
        stored = await self._readers.search(
            lambda store: store.runs(schedule_id, nominal_ms, end_id, limit)
        )
        for row in stored:
            found[row.job_id] = _latest(found.get(row.job_id), row)
        newest = (found[job_id] for job_id in sorted(found, reverse=True)[:limit])
        return [*filter(self.visible, newest)]

    async def runs_by_date(
        self, schedule_id: str, from_ms: int, until_ms: int, limit: int
    ) -> Sequence[FinishedJob]:
        """Returns a schedule's finished jobs with nominal times in [from_ms, until_ms), the latest
        time first, without their contents. Raises HistoryError when the file cannot be read."""
        with self._changed:
            buffered = self._writing.followed_by(self._buffer)
        rows = map(without_contents, buffered.runs(schedule_id, None, ID_MAX))
        found = {row.job_id: row for row in rows if from_ms <= row.nominal_ms < until_ms}
        stored = await self._readers.search(
            lambda store: store.runs_by_date(schedule_id, from_ms, until_ms, limit)
        )
        for row in stored:
            found[row.job_id] = _latest(found.get(row.job_id), row)
        newest = sorted(found.values(), key=lambda row: (row.nominal_ms, row.job_id), reverse=True)
        return [*filter(self.visible, newest[:limit])]

    async def schedule_events(
        self, schedule_id: str, before_seq: int | None = None, limit: int = 100
    ) -> Sequence[ScheduleEventRecord]:
        """Returns a schedule's events, such as pauses and missed runs, newest first. Raises
        HistoryError when the file cannot be read."""
        end_seq = ID_MAX if before_seq is None else before_seq
        with self._changed:
            buffered = [
                each
                for each in (*self._events_writing, *self._events)
                if each.schedule_id == schedule_id and each.seq < end_seq
            ]
        found = {each.seq: each for each in buffered}
        stored = await self._readers.search(lambda store: store.events(schedule_id, end_seq, limit))
        found.update({each.seq: each for each in stored})
        newest = (found[seq] for seq in sorted(found, reverse=True)[:limit])
        return [
            each for each in newest if not self._is_hidden(schedule_id, index_of(each), each.at_ms)
        ]

    async def totals(
        self, span_ms: int, since_ms: int, kind: str, throttle: ThreadThrottle = UNTHROTTLED
    ) -> dict[hourly_and_daily_totals.TotalsKey, hourly_and_daily_totals.JobTotals]:
        """Returns aggregates of the jobs that finished since `since_ms`, from hourly or daily
        buckets. They lag by about half a minute. Raises HistoryError when the file cannot be
        read."""
        sums = await self._readers.search(
            lambda store: [
                s.sums()
                for s in hourly_and_daily_totals.read_encoded(store.db, span_ms, since_ms, kind)
            ]
        )
        return await asyncio.to_thread(
            hourly_and_daily_totals.sum_by_key, throttle.throttled(chain.from_iterable(sums)), kind
        )

    async def flushed(self, index: int) -> None:
        """Returns when all rows of log entries up to `index` are safely on disk.

        Waits while the disk is full. Raises HistoryError if rows were left out: the log must then
        be kept, and a restart replays them.
        """
        if self._closing:
            raise HistoryError(f"the job history {self.path} is closed")
        # Check before the sync, so that it covers the fetched rows.
        self._fetching_dropped = fetching = [
            (first, last)
            for first, last in self._fetching_dropped
            if any(gap.entries[0] <= last and first <= gap.entries[1] for gap in self.gaps)
        ]
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        with self._changed:
            self._mark_applied(index)
            self._waiters.append((loop, waiter))
            self._changed.notify()
        await waiter
        if self._first_dropped_index is not None and index >= self._first_dropped_index:
            raise HistoryError(
                f"the job history {self.path} lacks jobs since log index "
                f"{self._first_dropped_index}: free space on its disk and restart the node"
            )
        if any(first <= index for first, _ in (*fetching, *self._fetching_dropped)):
            raise HistoryError(
                f"the job history {self.path} is fetching the jobs that it left out: if no other "
                "node has them, restart this node"
            )

    def hide(self, index: int, tenant: str, until_ms: int) -> None:
        """Hides a deleted tenant's rows from reads until `erase` has removed them, so that a new
        tenant with the same name cannot read them."""
        self._deleted_tenants[tenant] = index, until_ms

    async def erase(self, index: int, tenant: str, until_ms: int) -> None:
        """Schedules deletion of a tenant's jobs and schedule events up to `until_ms` and log entry
        `index`. Deletion takes a few minutes. Raises HistoryError like `flushed`."""
        await self.flushed(index)
        self._maintenance.eraser.request(tenant, until_ms)

    def hide_erased(self, index: int, rows: Sequence[Erasure]) -> Sequence[Erasure]:
        """Hides the jobs of these erasures from reads, and returns the erasures that the file
        needs. It needs a tenant's deletion after each start, because a replay writes rows again."""
        needed = [
            row
            for row in rows
            if self._erasures_at_open.pop(row.number, None) != row.packed_jobs or row.deletes_tenant
        ]
        self.erased.add(chain.from_iterable(row.job_ids for row in needed))
        for row in needed:
            if row.deletes_tenant:
                self.hide(index, row.tenant, row.at_ms)
        self.last_known_erasure = max(self.last_known_erasure, rows[-1].number)
        return needed

    async def delete_erased(self, index: int, rows: Sequence[Erasure], evicted_to: int) -> None:
        """Deletes the rows that `hide_erased` has hidden. Raises HistoryError like `flushed`."""
        await self._run_steps(
            index, lambda: erasure_steps(self._maintenance, self._writer_store, rows, evicted_to)
        )

    async def delete_expired(self, index: int, now_ms: int) -> None:
        """Deletes every job whose retention has ended. Raises HistoryError like `flushed`."""
        await self._run_steps(index, lambda: self.pruner.expire_all(now_ms))

    async def _run_steps(self, index: int, make_steps: Callable[[], Iterator[None]]) -> None:
        loop = asyncio.get_running_loop()

        async def attempt() -> None:
            steps = make_steps()
            began_s = loop.time()
            while await loop.run_in_executor(None, self._maintenance.run_step_of, steps):
                await asyncio.sleep(loop.time() - began_s)
                began_s = loop.time()

        await self.flushed(index)
        await self.exchange.retry_after_repair(attempt)

    @property
    def is_closed(self) -> bool:
        return self._closing

    @property
    def is_new(self) -> bool:
        """Whether the history has never received a log entry."""
        return not (self.was_used or self._index_added)

    def keep_only(self, tenants: Iterable[str], until_ms: int) -> None:
        """Schedules deletion of the stored data up to `until_ms`, except that of these tenants. A
        new cell uses this for the history that it has copied. Lookups stop returning that data at
        once, as after `hide`."""
        tenants = frozenset(tenants)
        self._keep_only_arguments = tenants, until_ms
        self._maintenance.eraser.keep_only(tenants, until_ms)

    async def close(self) -> None:
        """Makes one attempt to write and sync the buffer, then closes the file."""
        if self._closing:
            return
        with self._changed:
            self._closing = True
            self._changed.notify()
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(None, self._join_writer)
        await loop.run_in_executor(None, self._maintenance.close)
        await self._readers.close()
        await loop.run_in_executor(None, self.exchange.close)
        self._writer_store.close()

    def stats(self) -> dict[str, int | bool]:
        """Returns the counters since the start, for metrics."""
        successes_ms, failures_ms = self.retention_reached_ms()
        return {
            **self._counts,
            "jobs_dropped": self.pruner.remover.jobs_dropped,
            "retention_reached_successes_seconds": math.ceil(successes_ms / 1000),
            "retention_reached_failures_seconds": math.ceil(failures_ms / 1000),
            **self._maintenance.stats(),
            **self.exchange.counts,
            "cached_bytes": self._readers.cached_bytes(),
            "complete": self.is_complete,
            "entries_lacking": total_entries(self._missing.gaps),
            "rows_buffered": self._buffer.rows + self._writing.rows,
            "index_written": self._index_written,
            "failing": self._failing,
        }

    def _mark_applied(self, index: int) -> None:
        """Records that entry `index` was applied. The caller holds the lock."""
        self._index_added = max(self._index_added, index)
        if self._first_dropped_index is None:
            self._missing.note_received(index)

    def _spare_bytes(self) -> int:
        """Returns how much more may wait in memory. Payloads in scratch files count only while
        writing fails, because they then keep disk space for an unknown time."""
        share = self.pruner.retention.budgets.memory_limit // BUFFER_MEMORY_DIVISOR
        with self._changed:
            waiting = self._buffer.size() + self._writing.size() + 200 * len(self._events)
            if not self._failing:
                waiting -= self._buffer.spilled_size() + self._writing.spilled_size()
        return min(share or BUFFER_BYTES_MAX, BUFFER_BYTES_MAX) - waiting

    def _has_room(self, index: int, finished: Sequence[Finished], events: int = 0) -> bool:
        """Returns whether these rows fit in memory while writing fails or lags. Logs and counts
        rows that do not fit."""
        size = size_bytes(finished) + 200 * events
        buffered = self._buffer.rows + self._writing.rows + len(self._events)
        buffered += len(finished) + events
        if size <= self._spare_bytes() and buffered <= BUFFER_ROWS_MAX:
            return True
        if self._first_dropped_index is None:
            self._first_dropped_index = index
            log.critical(
                "the job history %s cannot be written, or not fast enough, and its write buffer is "
                "full: finished jobs from log index %d on are left out. Check whether the disk is "
                "full or slow. This node fetches those jobs from other nodes; if none has them, "
                "restart this node",
                self.path,
                index,
            )
        self._last_dropped_index = max(self._last_dropped_index, index)
        self._counts["rows_lost"] += len(finished)
        return False

    def _run(self) -> None:
        """Runs the writer thread: swaps the buffer, writes it and wakes `flushed` callers."""
        waiters: list[_Waiter] = []
        while True:
            with self._changed:
                self._wait_for_work(bool(waiters))
                closing = self._closing
                replaying, self._replaying = self._replaying, False
                waiters, self._waiters = waiters + self._waiters, []
                self._writing, self._buffer = self._buffer, WriteBuffer()
                if (caught_up := self._caught_up) is not None:
                    self._caught_up = None
                    _resolve_waiter(caught_up.get_loop(), caught_up, None)
                self._events_writing, self._events = self._events, []
                missing = self._missing
                missing.writing, missing.unwritten = missing.unwritten, []
                progress = self._index_added, missing.complete_to
            try:
                with self._maintenance.giving_way():
                    self._write(*progress, replaying, durable=bool(waiters) or closing)
                error: Exception | None = None
            except Exception as caught:
                error = caught
                self._requeue_failed_write(replaying, error)
            self._is_behind = False
            self._maintenance.note_write()
            if error is None or closing:
                for waiter in waiters:
                    _resolve_waiter(*waiter, error)
                waiters = []
            if closing:
                return

    def _wait_for_work(self, retrying: bool) -> None:
        """Returns when there is something to do; called with the lock held."""
        if self._failing:
            self._changed.wait_for(lambda: self._closing, RETRY_SECONDS)
            return
        self._changed.wait_for(self._has_work)
        if (self._buffer.rows or self._events) and not (self._waiters or self._closing or retrying):
            self._changed.wait_for(self._is_urgent, BATCH_WAIT_SECONDS)

    def _has_work(self) -> bool:
        return bool(
            self._buffer.rows
            or self._events
            or self._missing.unwritten
            or self._waiters
            or self._closing
        )

    def _is_urgent(self) -> bool:
        is_full = self._buffer.rows >= BATCH_ROWS or self._caught_up is not None
        return bool(is_full or self._waiters or self._closing)

    def _write(self, index_last: int, complete_to: int, replaying: bool, *, durable: bool) -> None:
        events, missing = self._events_writing, self._missing
        if self._writing.rows or events or missing.writing or durable:
            journals = self.step_journals.buffered_sizes()
            parts = self._writing.split(WRITE_BYTES, journals)
            while len(parts) > 1:  # Only the last part advances `complete_to`.
                part = parts.pop(0)
                batch = self._prepare(part, replaying)
                job_ids = [i for _, jobs in part for i in job_ids_of(jobs)] if journals else []
                steps = functools.partial(self.step_journals.write, job_ids=job_ids)
                part_last = max(index for index, _ in part)
                self._writer_store.write(batch, part_last, durable=False, also=[steps])
                self._on_committed(batch)
                self._writing = WriteBuffer([*chain.from_iterable(parts)])
            batch = self._prepare(parts[0], replaying)
            steps = functools.partial(self.step_journals.write, job_ids=journals)
            self._writer_store.write(
                batch,
                index_last,
                durable=durable,
                events=events,
                complete_to=complete_to,
                new_gaps=missing.writing,
                also=(steps, self.worker_counts.write),
            )
            self._on_committed(batch)
            self.worker_counts.on_committed()
            self._index_written = max(self._index_written, index_last)
            self._writing, self._events_writing, missing.writing = WriteBuffer(), [], []
        if self._failing:
            self._failing = False
            self.write_error = ""
            log.info("the job history %s is written again after an earlier write error", self.path)

    def _prepare(self, entries: _Entries, replaying: bool) -> FinishedBatch:
        """Makes room for one transaction, and returns the jobs that it must write."""
        if self._failing:
            self.pruner.retention.budgets.measure()
        if (entries or self._events_writing or self._failing) and not self._maintenance.has_room():
            self._is_behind = True
            self._maintenance.make_room()
        if self.erased and replaying:
            entries = [
                (index, kept) for index, jobs in entries if (kept := self._without_erased(jobs))
            ]
        batch = FinishedBatch.of(entries)
        return self._writer_store.without_stored(batch) if replaying or self._replaying else batch

    def _without_erased(self, jobs: Sequence[Finished]) -> Sequence[Finished]:
        if not any(each in self.erased for each in job_ids_of(jobs)):
            return jobs
        return [each for each in jobs if each.job.id not in self.erased]

    def _on_committed(self, batch: FinishedBatch) -> None:
        self.step_journals.on_committed()
        self._counts["rows_written"] += sum(map(len, batch.in_write_order()))

    def _requeue_failed_write(self, replaying: bool, error: Exception) -> None:
        """Returns the rows of a failed write to the buffer for the next attempt."""
        self._counts["write_errors"] += 1
        if not self._failing:
            log.error(
                "%s; finished jobs wait in memory until the history can be written",
                error,
                exc_info=not isinstance(error, HistoryError),
            )
        with self._changed:
            self._failing = True
            self.write_error = str(error) or repr(error)
            self._replaying = self._replaying or replaying
            self._buffer = self._writing.followed_by(self._buffer)
            self._events = self._events_writing + self._events
            missing = self._missing
            missing.unwritten, missing.writing = missing.pending(), []
            self._writing, self._events_writing = WriteBuffer(), []


def _age_text(age_ms: int) -> str:
    for unit, unit_ms in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if age_ms >= 2 * unit_ms:
            return f"{age_ms / unit_ms:.1f} {unit}"
    return f"{age_ms / 1000:.1f} seconds"


def _latest(row: FinishedJob | None, other: FinishedJob) -> FinishedJob:
    return other if row is None or other.index >= row.index else row


def _resolve_waiter(
    loop: asyncio.AbstractEventLoop, waiter: asyncio.Future[None], error: Exception | None
) -> None:
    def settle() -> None:
        if waiter.done():
            return
        if error is None:
            waiter.set_result(None)
        else:
            waiter.set_exception(
                HistoryError(f"the history was closed before its buffer could be written: {error}")
            )

    with contextlib.suppress(RuntimeError):  # the loop is closed, so no caller is waiting
        loop.call_soon_threadsafe(settle)


class StoredIds:
    """Checks in bulk which job ids the history file still holds. Use it from the event loop."""

    def __init__(self, readers: HistoryReaders, erased: erased_ids.ErasedIds) -> None:
        self._readers = readers
        self._erased = erased

    async def existing(self, job_ids: Sequence[int]) -> set[int]:
        """Returns the ids that are in the file. Raises HistoryError."""
        found = set[int]()
        for start in range(0, len(job_ids), IDS_PER_LOOKUP):
            batch = job_ids[start : start + IDS_PER_LOOKUP]
            found |= await self._readers.search(functools.partial(_existing_ids, job_ids=batch))
        return {each for each in found if each not in self._erased}


def _existing_ids(store: HistoryDatabase, job_ids: Sequence[int]) -> set[int]:
    found = set[int]()
    sql = "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
    with store.read_transaction():
        for job_id in job_ids:
            chunks = store.db.execute(sql, (job_id >> BAND_BITS, job_id, job_id)).fetchall()
            if any(store.chunk(chunk_id).find(job_id) is not None for (chunk_id,) in chunks):
                found.add(job_id)
    return found


class WriteBuffer:
    """The write buffer: finished jobs that are not in the file yet, as one list per log entry.

    Adding a list takes constant time, because the index by job id is built lazily on lookup. One
    thread adds and queries. Another thread may read `batches` once adding has stopped.
    """

    def __init__(self, entries: _Entries | None = None) -> None:
        self.batches = [] if entries is None else entries
        self.rows = sum(len(finished) for _, finished in self.batches)
        self._by_id: dict[int, tuple[int, Finished]] = {}  # covers the first `_indexed` lists
        self._expired: list[tuple[int, EndedRun]] = []  # Too many for `_by_id`, which omits them.
        self._indexed = 0
        self.check_at = LAG_CHECK_ROWS  # the number of rows at which `add` looks for lag
        self._size = self._sized = 0  # the bytes of the first `_sized` lists
        self._spilled_size = self._checked = 0  # of the first `_checked` lists

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        count = len(finished)
        self.rows += count
        if count > PIECE_ROWS and isinstance(finished, EndedJobs):
            self.batches += [(index, piece) for piece in finished.pieces(PIECE_ROWS)]
        else:
            self.batches.append((index, finished))

    def size(self) -> int:
        self._size += sum(size_bytes(finished) for _, finished in self.batches[self._sized :])
        self._sized = len(self.batches)
        return self._size

    def spilled_size(self) -> int:
        """Returns the part of `size` that is in scratch files."""
        unchecked = self.batches[self._checked :]
        self._spilled_size += sum(spilled_bytes(finished) for _, finished in unchecked)
        self._checked += len(unchecked)
        return self._spilled_size

    def split(self, bytes_max: int, journals: dict[int, int]) -> list[_Entries]:
        """Divides the rows into one or more parts of at most `bytes_max`, or of a single job.
        `journals` has the sizes of the jobs' step journals."""
        parts: list[_Entries] = [[]]
        left = bytes_max
        pending = self.batches[::-1]
        while pending:
            index, jobs = pending.pop()
            size = size_bytes(jobs)
            if journals:
                size += sum(filter(None, map(journals.get, job_ids_of(jobs))))
            if size > bytes_max and (half := len(jobs) // 2):
                pending += (index, jobs[half:]), (index, jobs[:half])
                continue
            if size > left and parts[-1]:
                parts.append([])
                left = bytes_max
            parts[-1].append((index, jobs))
            left -= size
        return parts

    def followed_by(self, later: WriteBuffer) -> WriteBuffer:
        """Returns a new buffer with this buffer's rows followed by those of `later`."""
        return WriteBuffer(self.batches + later.batches)

    def find(self, job_id: int) -> FinishedJob | None:
        found = self._index_by_id().get(job_id)
        for index, run in self._expired:
            if job_id in run.ids and (found is None or found[0] <= index):
                found = index, run.of_job(job_id)
        return None if found is None else to_history_record(found[1], found[0])

    def _latest_below(self, before_id: int) -> Iterator[tuple[int, Finished]]:
        """Yields the latest outcome of each job below `before_id`, highest id first."""
        by_id = self._index_by_id()
        ids = sorted(filter(before_id.__gt__, by_id), reverse=True)
        expired = [_outcomes_below(index, run, before_id) for index, run in self._expired]
        outcomes = merge(
            map(by_id.__getitem__, ids),
            *expired,
            key=lambda each: (each[1].job.id, each[0]),
            reverse=True,
        )
        for _, same_job in itertools.groupby(outcomes, lambda each: each[1].job.id):
            yield next(same_job)

    def newest(self, query: HistoryQuery, before_id: int) -> Iterator[FinishedJob]:
        """Yields matching rows with ids below `before_id`, newest first."""
        for index, finished in self._latest_below(before_id):
            state, spec = finished.job.state, finished.job.spec_row.spec
            if query.accepts(STATUS[state], spec.queue, spec.name, spec.tags, finished.notes):
                row = to_history_record(finished, index)
                if query.accepts_keys_and_dates(row):
                    yield row

    def runs(
        self, schedule_id: str, nominal_ms: int | None, before_id: int
    ) -> Iterator[FinishedJob]:
        """Yields a schedule's jobs with ids below `before_id`."""
        for job_id, (index, finished) in self._index_by_id().items():
            extra = finished.job.extra
            if (
                extra is not None
                and "" != extra.schedule_id == schedule_id
                and job_id < before_id
                and nominal_ms in (None, extra.nominal_ms)
            ):
                yield to_history_record(finished, index)

    def _index_by_id(self) -> dict[int, tuple[int, Finished]]:
        by_id = self._by_id
        for index, batch in self.batches[self._indexed :]:
            if (run := _expired_run(batch)) is not None:
                self._expired.append((index, run))
                continue
            for finished in batch:
                job_id = finished.job.id
                other = by_id.get(job_id)
                if other is None or other[0] <= index:
                    by_id[job_id] = (index, finished)
        self._indexed = len(self.batches)
        return by_id


def _expired_run(jobs: Sequence[Finished]) -> EndedRun | None:
    """Returns the lazy run of expired jobs that makes up the whole list, if there is one."""
    run = jobs.lazy_runs.get(0) if isinstance(jobs, EndedJobs) else None
    is_whole = isinstance(run, EndedRun) and run.state == FAILED and len(run.ids) == len(jobs)
    return cast(EndedRun, run) if is_whole else None


def _outcomes_below(index: int, run: EndedRun, before_id: int) -> Iterator[tuple[int, Finished]]:
    return ((index, run.of_job(each)) for each in reversed(run.ids) if each < before_id)


# -- reader threads --------------------------------------------------------------------------------
# Runs history reads off the event loop, with one thread for lookups and one for searches.
#
# Each thread has its own connection. Searches run in time-limited slices and take turns, so a short
# search does not wait for a long one to end.

LOOKUP_CACHE_BYTES = 24 << 20
SEARCH_CACHE_BYTES = 8 << 20


class RetryAfterRepair(Protocol):
    """A function that runs a read, and retries it after quarantining any damaged chunk."""

    async def __call__[T](self, attempt: Callable[[], Awaitable[T]]) -> T: ...


class HistoryReaders:
    """The lookup and search threads. Call all methods from one event loop. They raise HistoryError
    when the file cannot be read."""

    def __init__(
        self,
        path: Path,
        retry_after_repair: RetryAfterRepair,
        open_reader: Callable[[int], HistoryDatabase],
    ) -> None:
        self.path = path
        self._with_repair = retry_after_repair
        self.stores = (open_reader(LOOKUP_CACHE_BYTES), open_reader(SEARCH_CACHE_BYTES))
        self._threads = (
            ThreadPoolExecutor(1, thread_name_prefix="history-reader"),
            ThreadPoolExecutor(1, thread_name_prefix="history-search"),
        )
        self._closed = False

    async def look_up[T](self, work: Callable[[HistoryDatabase], T]) -> T:
        """Runs a short read, of a chunk or two, in the lookup thread."""
        return await self._run(0, work)

    async def search[T](self, work: Callable[[HistoryDatabase], T]) -> T:
        """Runs one slice of a longer read in the search thread."""
        return await self._run(1, work)

    async def _run[T](self, reader_index: int, work: Callable[[HistoryDatabase], T]) -> T:
        loop, store = asyncio.get_running_loop(), self.stores[reader_index]

        def attempt() -> Awaitable[T]:
            if self._closed:
                raise HistoryError(f"the job history {self.path} is closed")
            return loop.run_in_executor(self._threads[reader_index], _locked, work, store)

        return await self._with_repair(attempt)

    def cached_bytes(self) -> int:
        """Returns the memory used by the chunk caches."""
        return sum(store.cached_bytes for store in self.stores)

    async def close(self) -> None:
        """Waits for running reads, then closes the connections."""
        self._closed = True
        loop = asyncio.get_running_loop()
        for thread, store in zip(self._threads, self.stores, strict=True):
            await loop.run_in_executor(None, thread.shutdown)
            store.close()


def _locked[T](work: Callable[[HistoryDatabase], T], store: HistoryDatabase) -> T:
    with store.lock:
        return work(store)
