"""Background maintenance of the history: prunes old jobs, erases tenants and merges small chunks.

The work runs in its own thread, in steps of a few milliseconds with a pause after each, so that it
never delays the event loop or the writer for long. While the history exceeds its disk budget,
pruning pauses only for the writer. The budget does not depend on this thread's pace: every thread
that adds jobs calls `make_room` first, which runs the pruning steps itself until the write fits.
"""

import json
import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from pathlib import Path

from cluster.clock import Clock
from cluster.history import hourly_and_daily_totals, pool_size_samples, schedule_runs, step_journals
from cluster.history.chunks import chunk_codec
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import ChunkInserter
from cluster.history.chunks.merging import SPAN_MS_MAX, ChunkMerger
from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.retention.policy import Retention
from cluster.history.retention.pruner import LOG_BYTES_MAX, Pruner
from cluster.history.retention.startup import free_full_disk, lacks_working_space
from cluster.history.schema import to_history_error, transaction
from cluster.history.sqlite_store import HistoryDatabase

IDLE_SECONDS = 20.0  # between checks for work
PRUNE_INTERVAL_MS = 60_000  # between checks for expired jobs
BUDGET_CHECK_SECONDS = 1.0
NEAR_BUDGET_BYTES = 256 << 20  # from here on, the budget is also checked after each write
FUTILE_RETRY_MS = 2_000  # after pruning has failed to reach the budget
PRUNE_PAUSE_FACTOR = 1.0  # pause after a step, as a multiple of its duration
MERGE_PAUSE_FACTOR = 9.0
FAST_PAUSE_FACTOR = 3.0  # while a reader is waiting for totals
SPEED_UP_MS = 60_000
SPANS_PER_RETENTION = 32  # a merged chunk spans at most 1/32 of the retention period

log = logging.getLogger("quorate.history")


class HistoryMaintenance:
    """The maintenance thread. `step` does one unit of work; `start` repeats it until `close`."""

    def __init__(
        self,
        path: Path,
        writer: HistoryDatabase,
        retention_ms: int,
        clock: Clock,
        reader: HistoryDatabase | None = None,
    ) -> None:
        self._path = path
        self._writer = writer
        self.reader = reader or HistoryDatabase(path, cache_bytes=0)
        self._clock = clock
        self.eraser = TenantEraser(self.reader, writer)
        self._merger = ChunkMerger(self.reader, writer, SPAN_MS_MAX)
        self.pruner = Pruner(path, self.reader, writer, Retention(), self._merger.update_totals)
        self.retain(Retention(retention_ms))
        self._pruning: Iterator[None] | None = None
        self._pruned_with = self.pruner.retention
        # All connections except the writer's, in lock order.
        self.all_readers: Callable[[], Sequence[HistoryDatabase]] = lambda: [self.reader]
        self._step_lock, self._next_in_line = threading.Lock(), threading.Lock()
        self._must_reopen = False
        self._wakeup, self._writer_is_idle = threading.Event(), threading.Event()
        self._writer_is_idle.set()
        self._merging: Iterator[None] | None = None
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="history-upkeep", daemon=True)
        self._is_failing = False
        self._prune_due_ms = 0
        self._budget_retry_ms = 0
        self._is_pressed = False  # The current pruning began or ran above the budget.
        self._sped_up_until_ms = 0

    def start(self) -> None:
        self._thread.start()

    def retain(self, retention: Retention) -> None:
        self.pruner.retention = retention
        spans_ms = (each // SPANS_PER_RETENTION for each in retention.durations_ms)
        self._merger.span_ms = min([SPAN_MS_MAX, *filter(None, spans_ms)])

    def note_write(self) -> None:
        """Has the budget checked now if the history is close to it. Safe from any thread."""
        if self._is_near_budget():
            self._wakeup.set()

    @contextmanager
    def giving_way(self) -> Iterator[None]:
        """Slows pruning down during a write. The journal grows until the write has ended, which
        shrinks the budget. Pruning that delayed the write would thus cause ever more pruning."""
        self._writer_is_idle.clear()
        try:
            yield
        finally:
            self._writer_is_idle.set()

    def has_room(self) -> bool:
        """Returns whether one more write fits. Raises HistoryError."""
        with self._pruning_errors():
            return not self._must_reopen and self.pruner.has_room()

    def make_room(self) -> None:
        """Prunes in the calling thread until one more write fits, or until only data is left that
        is never dropped. The caller holds no connection's lock. Raises HistoryError."""
        if self.has_room():
            return
        with self._turn(), self._pruning_errors():
            # A pass that is under way may have begun within the budget, and then drops nothing.
            passes = 1 if self._pruning is None else 2
            while passes:
                if self.has_room():
                    return
                self._is_pressed = True
                passes -= not self._prune_or_recover()
            space = self.pruner.space
            if space.log_bytes() > LOG_BYTES_MAX and not space.checkpoint():
                raise HistoryError(
                    f"history {self._path} is at its disk budget, and a long read keeps its "
                    "write-ahead log from shrinking: close other programs that read the file"
                )

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Lets one thread run steps. With one lock, a thread that never pauses could keep it."""
        with self._next_in_line:
            self._step_lock.acquire()
        try:
            yield
        finally:
            self._step_lock.release()

    @contextmanager
    def _pruning_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            raise to_history_error(self._path, "pruned", error) from error
        except OSError as error:
            raise HistoryError(
                f"history {self._path} cannot be pruned ({error}): check its disk"
            ) from error

    def _is_near_budget(self) -> bool:
        budgets = self.pruner.retention.budgets
        return budgets.disk.history + NEAR_BUDGET_BYTES > budgets.history_bytes

    def _needs_room(self) -> bool:
        return (
            self._is_near_budget()
            and self._clock.monotonic_ms() >= self._budget_retry_ms
            and self.pruner.is_over_budget()
        )

    def speed_up(self) -> None:
        """Shortens the pauses for a minute because a reader needs totals. Safe from any thread."""
        self._sped_up_until_ms = self._clock.monotonic_ms() + SPEED_UP_MS

    @property
    def _is_sped_up(self) -> bool:
        return self._clock.monotonic_ms() < self._sped_up_until_ms

    def close(self) -> None:
        """Stops the thread after its current step and closes its connection."""
        self._closing.set()
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join()
        with self.reader.lock:
            self.reader.close()

    def stats(self) -> dict[str, int | bool]:
        return {
            "pruned_chunks": self.pruner.chunks_expired,
            "merged_chunks": self._merger.chunks_merged,
        }

    def step(self) -> float:
        """Does one step of pruning, erasing or merging. Returns the pause as a multiple of the
        step's duration, or 0 if no work is left. Raises HistoryError."""
        with self._turn():
            if self._prune_or_recover():
                return PRUNE_PAUSE_FACTOR
            if self.pruner.retention.budgets.is_memory_short:
                return 0  # Merging and indexing can take tens of MiB.
            with self.reader.lock:
                return self._merge()

    def run_step_of(self, steps: Iterator[None]) -> bool:
        """Does one step of other work that replaces chunks, in the calling thread. Returns False
        after the last step, when no cache has a replaced chunk. Raises HistoryError."""
        with self._turn(), self._pruning_errors(), self.reader.lock:
            if self._closing.is_set():
                raise HistoryError(f"the job history {self._path} is closed")
            self._merging = None  # It may hold rows and totals of the replaced chunks.
            if not next(steps, True):
                return True
        for store in (*self.all_readers(), self._writer):
            with store.lock:
                store.forget()
        return False

    def _merge(self) -> float:
        try:
            if self._merging is None:
                self._merging = chain(self.eraser.steps(), self._merger.steps())
            next(self._merging)
        except StopIteration:
            self._merging = None
            if not self._merger.has_unindexed:
                return 0
        except sqlite3.Error as error:
            self._merging = None
            raise to_history_error(self._path, "merged", error) from error
        return FAST_PAUSE_FACTOR if self._is_sped_up else MERGE_PAUSE_FACTOR

    def _prune_or_recover(self) -> bool:
        """Works like `_prune`, also on a disk that is too full for a transaction."""
        with self._pruning_errors():
            if not self._must_reopen:
                try:
                    return self._prune()
                except HistoryError, sqlite3.Error, OSError:
                    pruner = self.pruner
                    is_short = lacks_working_space(self._path, pruner.retention.budgets)
                    if not (is_short and pruner.is_over_budget()):
                        raise
            before = self.pruner.space.total_bytes()
            self._free_full_disk()
            return self.pruner.space.total_bytes() < before

    def _free_full_disk(self) -> None:
        stores = (*self.all_readers(), self._writer)
        with ExitStack() as locks:
            for store in stores:
                locks.enter_context(store.lock)
            self._merging, self._must_reopen = None, True
            for store in stores:
                store.close()
            try:
                free_full_disk(self._path, self.pruner.retention, self._clock.now_ms())
            finally:
                for store in reversed(stores):
                    store.reopen()
                self._must_reopen, self._prune_due_ms = False, 0

    def _prune(self) -> bool:
        """Does one step of pruning, and returns False if none was due."""
        if self._pruned_with is not self.pruner.retention:
            # A pass that is under way could delete jobs that the new retention keeps.
            self._pruned_with = self.pruner.retention
            self._pruning = None
            self._prune_due_ms = 0
            self.pruner.forget_sweeps()
        self._is_pressed = self._is_pressed or self._needs_room()
        if self._pruning is None:
            if not self._is_pressed and self._clock.monotonic_ms() < self._prune_due_ms:
                return False
            self._pruning = self._prune_once()
        is_over = True
        try:
            with self.reader.lock:
                is_over = bool(next(self._pruning, True))
        finally:
            if is_over:
                self._pruning, self._is_pressed = None, False
        return not is_over

    def _prune_once(self) -> Iterator[None]:
        remover, was_pressed = self.pruner.remover, self._is_pressed
        dropped, uncounted = remover.jobs_dropped, remover.uncounted_rewrites
        try:
            yield from self.pruner.steps(self._clock.now_ms())
            self._prune_due_ms = self._clock.monotonic_ms() + PRUNE_INTERVAL_MS
        finally:
            if remover.uncounted_rewrites != uncounted:
                self._merging = None  # It may hold unwritten totals of the replaced chunks.
            if was_pressed and remover.jobs_dropped == dropped and self.pruner.is_over_budget():
                self._budget_retry_ms = self._clock.monotonic_ms() + FUTILE_RETRY_MS

    def _pause(self, seconds: float) -> bool:
        """Waits, unless the history needs room. Returns False if the thread is to end."""
        end_s = time.monotonic() + seconds
        while not self._closing.is_set():
            self.pruner.trim_kept_log()
            left_s = end_s - time.monotonic()
            if self._is_pressed or self._needs_room():
                self._writer_is_idle.wait(BUDGET_CHECK_SECONDS)
                return True
            if left_s <= 0:
                return True
            self._wakeup.wait(min(left_s, BUDGET_CHECK_SECONDS))
            self._wakeup.clear()
        return False

    def _run(self) -> None:
        pause_s = IDLE_SECONDS  # do not compete with the node's startup
        while self._pause(pause_s):
            # When hurried, measure CPU time. On a busy machine, pauses based on wall time would
            # starve the waiting reader.
            clock = time.thread_time if self._is_sped_up else time.monotonic
            start_s = clock()
            pause_s = self._guarded_step() * (clock() - start_s) or IDLE_SECONDS

    def _guarded_step(self) -> float:
        try:
            pause_factor = self.step()
        except HistoryError as error:
            if not self._is_failing:
                log.warning(
                    "%s; until this is fixed, old jobs stay in the history and small chunks "
                    "are not merged",
                    error,
                )
            self._is_failing = True
            return 0
        self._is_failing = False
        return pause_factor


# -- tenant erasure --------------------------------------------------------------------------------
# Deletes the finished jobs and schedule events of deleted tenants from the history.
#
# A chunk with such jobs is atomically replaced by a chunk with the remaining jobs. Totals for the
# day of the deletion stay, because they may include a later tenant with the same name.

SEARCHED_CHUNKS = 1_024  # chunks whose labels are checked in one step
ALL_OTHER_TENANTS = "*"  # in place of a tenant: everything that does not belong to the kept tenants
AFTER_ALL_NAMES = "\U0010ffff"


class TenantEraser:
    """Erases tenants incrementally. It holds no lock between steps, so the file may change."""

    def __init__(self, reader: HistoryDatabase, writer: HistoryDatabase) -> None:
        self._reader = reader
        self._writer = writer
        self._requests: dict[str, int] = {}  # by tenant: erase what finished up to this time
        # the exceptions from a request for ALL_OTHER_TENANTS
        self._exempt: frozenset[str] = frozenset()

    def request(self, tenant: str, until_ms: int) -> None:
        """Requests erasure of a tenant's data up to `until_ms`. Safe to call from any thread."""
        self._requests[tenant] = until_ms

    def keep_only(self, tenants: Iterable[str], until_ms: int) -> None:
        """Requests erasure of all data up to `until_ms`, except that of these tenants."""
        self._exempt = frozenset(tenants)
        self.request(ALL_OTHER_TENANTS, until_ms)

    def steps(self) -> Iterator[None]:
        """Yields after each step until all requests are done. Call it again after an error. May
        raise HistoryError and sqlite3.Error."""
        while requests := dict(self._requests):
            for chunk_id in self._candidate_chunks(requests):
                if chunk_id:
                    with suppress(HistoryDamagedError):  # a later lookup reports the damage
                        self._rewrite_chunk(chunk_id, requests)
                yield
            for tenant, until_ms in requests.items():
                for names in self._name_ranges(tenant):
                    while self._delete_batch(names, until_ms):
                        yield
                if self._requests[tenant] == until_ms:
                    del self._requests[tenant]

    def _candidate_chunks(self, requests: Mapping[str, int]) -> Iterator[int]:
        """Yields the ids of chunks that may hold these tenants' jobs, and 0 after each search query
        so that the caller can pause."""
        queues = ["" if tenant == ALL_OTHER_TENANTS else f"{tenant}." for tenant in requests]
        labels, last_id = json.dumps([f"\nq={prefix}" for prefix in queues]), 0
        while True:
            start = last_id
            (last_id,) = self._reader.db.execute(
                "SELECT ifnull(max(id), 0) FROM (SELECT id FROM chunk WHERE id > ? ORDER BY id"
                " LIMIT ?)",
                (start, SEARCHED_CHUNKS),
            ).fetchone()
            if not last_id:
                return
            candidates = self._reader.db.execute(
                "SELECT id FROM chunk WHERE id > ? AND id <= ? AND (labels IS NULL OR EXISTS"
                " (SELECT 1 FROM json_each(?) WHERE instr(labels, value) > 0))",
                (start, last_id, labels),
            ).fetchall()
            yield 0
            for (chunk_id,) in candidates:
                yield chunk_id

    def _rewrite_chunk(self, chunk_id: int, requests: Mapping[str, int]) -> None:
        """Rewrites a chunk without the jobs of the deleted tenants."""
        chunk = self._reader.chunk(chunk_id)
        kept_positions = [*_kept_positions(chunk, requests, self._exempt)]
        # rewriting would lose fields that a later release wrote
        if len(kept_positions) == len(chunk.ids) or not chunk.has_all_fields:
            return
        values = chunk_codec.select_rows(chunk, kept_positions)
        packed = (
            chunk_codec.compress_chunk(chunk_codec.encode(values, len(kept_positions)))
            if kept_positions
            else None
        )
        db = self._writer.db
        with self._writer.lock, transaction(db):
            inserts, is_counted = (
                ChunkInserter(db, [chunk_id]),
                hourly_and_daily_totals.is_counted(db, chunk_id),
            )
            deleted = db.execute("DELETE FROM chunk WHERE id = ?", (chunk_id,)).rowcount
            # a chunk that was merged meanwhile is found again later
            if deleted and packed is not None:
                inserts.reinsert(values, *packed, is_counted=is_counted)
            inserts.done()

    def _name_ranges(self, tenant: str) -> list[tuple[str, str]]:
        """Returns the half-open ranges of queue and schedule names to erase for a tenant. For
        ALL_OTHER_TENANTS, they cover all names except those of the tenants to keep."""
        if tenant != ALL_OTHER_TENANTS:
            return [(f"{tenant}.", f"{tenant}/")]
        bounds = ["", *sorted(each + end for each in self._exempt for end in "./"), AFTER_ALL_NAMES]
        return [*zip(bounds[::2], bounds[1::2], strict=True)]

    def _delete_batch(self, names: tuple[str, str], until_ms: int) -> bool:
        """Deletes one batch of a tenant's steps or schedule records and returns True. When none are
        left, deletes its totals and worker counts and returns False."""
        with self._writer.lock, transaction(self._writer.db):
            if step_journals.erase_tenant(self._writer.db, names, until_ms):
                return True
            if schedule_runs.erase_tenant(self._writer.db, names, until_ms):
                return True
            hourly_and_daily_totals.erase_tenant(self._writer.db, names, until_ms)
            pool_size_samples.erase_tenant(self._writer.db, names)
        return False


def _kept_positions(
    chunk: Chunk, requests: Mapping[str, int], exempt: frozenset[str]
) -> Iterator[int]:
    """Yields the positions of a chunk's jobs that none of the requests to erase a tenant covers."""
    jobs = zip(chunk.column("queue"), chunk.column("finished_ms"), strict=True)
    for position, (queue, finished_ms) in enumerate(jobs):
        tenant, dot, _ = queue.partition(".")
        until_ms = requests.get(tenant, -1) if dot and tenant != ALL_OTHER_TENANTS else -1
        if not (dot and tenant in exempt):
            until_ms = max(until_ms, requests.get(ALL_OTHER_TENANTS, -1))
        if finished_ms > until_ms:
            yield position
