"""Background maintenance of the history: prunes old jobs, erases tenants and merges small chunks.

The work runs in its own thread, in steps of a few milliseconds with a pause after each, so that it
never delays the event loop or the writer for long.
"""

from __future__ import annotations

import logging
import sqlite3
import threading
import time
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

from cluster.clock import Clock
from cluster.history.chunks.merging import SPAN_MS_MAX, Merger
from cluster.history.record_types import HistoryError
from cluster.history.schema import failure
from cluster.history.sqlite_store import Store
from cluster.history.step_journals import KEPT_MS
from cluster.history.tenant_erasure import TenantEraser

IDLE_SECONDS = 20.0  # between checks for work
PRUNE_MS = 60_000  # between checks for expired jobs
PRUNE_CHUNKS_MIN, PRUNE_CHUNKS_MAX = 16, 4096  # per step; adapts to PRUNE_STEP_SECONDS
PRUNE_STEP_SECONDS = 0.02
PRUNE_REST = 1.0  # pause after a step, as a multiple of its duration
MERGE_REST = 9.0
HURRIED_REST = 3.0  # while a reader is waiting for totals
HURRY_MS = 60_000
SPANS_KEPT = 32  # a merged chunk spans at most 1/32 of the retention period

log = logging.getLogger("quorate.history")


class Maintenance:
    """The maintenance thread. `step` does one unit of work; `start` repeats it until `close`."""

    def __init__(self, path: Path, writer: Store, retention_ms: int, clock: Clock) -> None:
        self._path = path
        self._writer = writer
        self.reader = Store(path, cache_bytes=0)
        self._retention_ms = retention_ms
        self._clock = clock
        span_ms = min(SPAN_MS_MAX, retention_ms // SPANS_KEPT or SPAN_MS_MAX)
        self.eraser = TenantEraser(self.reader, writer)
        self._merger = Merger(self.reader, writer, span_ms)
        self._merging: Iterator[None] | None = None
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="history-upkeep", daemon=True)
        self._is_failing = False
        self._prune_due_ms = 0
        self._prune_chunks = PRUNE_CHUNKS_MIN
        self._pruned = 0
        self._hurries_until_ms = 0

    def start(self) -> None:
        self._thread.start()

    def hurry(self) -> None:
        """Shortens the pauses for a minute because a reader needs totals. Safe from any thread."""
        self._hurries_until_ms = self._clock.monotonic_ms() + HURRY_MS

    @property
    def _is_hurried(self) -> bool:
        return self._clock.monotonic_ms() < self._hurries_until_ms

    def close(self) -> None:
        """Stops the thread after its current step and closes its connection."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join()
        self.reader.close()

    def stats(self) -> dict[str, int | bool]:
        return {
            "pruned_chunks": self._pruned,
            "merged_chunks": self._merger.chunks_merged,
        }

    def step(self) -> float:
        """Does one step of pruning, erasing or merging. Returns the pause as a multiple of the
        step's duration, or 0 if no work is left. Raises HistoryError."""
        if self._clock.monotonic_ms() >= self._prune_due_ms:
            self._prune()
            return PRUNE_REST
        try:
            if self._merging is None:
                self._merging = chain(self.eraser.steps(), self._merger.steps())
            next(self._merging)
        except StopIteration:
            self._merging = None
            return 0
        except sqlite3.Error as error:
            self._merging = None
            raise failure(self._path, "merged", error) from error
        return HURRIED_REST if self._is_hurried else MERGE_REST

    def _prune(self) -> None:
        start_s = time.monotonic()
        chunks_max = self._prune_chunks
        now_ms = self._clock.now_ms()
        before_ms = now_ms - self._retention_ms if self._retention_ms else 0
        chunks, events = self._writer.prune(before_ms, chunks_max, now_ms - KEPT_MS)
        self._pruned += chunks
        if chunks < chunks_max and events < chunks_max:
            self._prune_due_ms = self._clock.monotonic_ms() + PRUNE_MS
        elif time.monotonic() - start_s < PRUNE_STEP_SECONDS:
            self._prune_chunks = min(2 * chunks_max, PRUNE_CHUNKS_MAX)
        else:
            self._prune_chunks = max(chunks_max // 2, PRUNE_CHUNKS_MIN)

    def _run(self) -> None:
        rest_s = IDLE_SECONDS  # do not compete with the node's startup
        while not self._closing.wait(rest_s):
            # When hurried, measure CPU time. On a busy machine, pauses based on wall time would
            # starve the waiting reader.
            clock = time.thread_time if self._is_hurried else time.monotonic
            start_s = clock()
            rest_s = self._guarded_step() * (clock() - start_s) or IDLE_SECONDS

    def _guarded_step(self) -> float:
        try:
            with self.reader.lock:
                rest = self.step()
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
        return rest
