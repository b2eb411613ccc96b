"""The thread that writes and syncs the journal's files, with group commit.

The next batch accumulates while one is being written, so an idle disk adds no delay and a busy disk
shares each fsync. On a full disk the thread waits and retries. Any other error is fatal, because
the page cache cannot be trusted after a failed fsync.

For a small batch on an idle, fast disk, the event loop waits briefly for the result, which saves a
loop iteration. If the loop has other work, it waits only until the sync begins, because the thread
needs the GIL to get that far. The loop never writes by itself, because a hung disk would then block
the whole node.

A leader needs its own write only once a follower has answered. It therefore neither waits nor is
woken, and collects the result when it runs next.
"""

import contextlib
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Protocol

from .segments import DiskFullError, JournalBatch, SegmentFiles

HOUSEKEEPING_EVERY_S = 0.05
SMALL_BYTES = 4_096
HAND_OVER_BYTES = 256 << 10  # The loop lets the thread write this much before it goes on.
BLOCKING_WAIT_S = 0.001
# After a timeout, skip waiting for this many timeouts, so the loop loses at most 1 %.
BACKOFF_FACTOR = 100

FlushReport = tuple[
    JournalBatch, float, int, int
]  # Last durable batch, seconds, fsyncs, bytes written.


class Disk(Protocol):
    """The disk interface that `Journal` uses. Simulations implement it too."""

    @property
    def is_full(self) -> bool:
        """True if only preallocated space is left, so nothing large should be written."""

    def write(self, batch: JournalBatch) -> None: ...
    def delete_before(self, index: int) -> None: ...
    def size_bytes(self) -> int: ...
    def close(self) -> None: ...


class GroupCommit:
    """Collects journal batches, and writes and syncs them together (group commit). Both
    `DiskThread` and simulated disks use it.
    """

    def __init__(self, files: SegmentFiles) -> None:
        self.files = files
        self.is_full = False
        self._last_batch: JournalBatch | None = None

    def add(self, batch: JournalBatch) -> None:
        self.files.append(batch)
        self._last_batch = batch

    def write(self) -> bool:
        """Write the gathered batches. Return False if the disk is full; the caller retries
        later."""
        try:
            self.files.write()
        except DiskFullError:
            self.is_full = True
            return False
        return True

    def sync(self) -> JournalBatch | None:
        """Write and sync. Return the last batch that became durable, or None."""
        if not self.write() or self._last_batch is None:
            return None
        self.files.sync()
        last_batch, self._last_batch = self._last_batch, None
        return last_batch

    def preallocate(self) -> None:
        """Preallocate the next segment file, and update `is_full`."""
        try:
            self.files.preallocate()
        except DiskFullError:
            self.is_full = True
        else:
            self.is_full = self.files.has_buffered

    def do_housekeeping(self) -> None:
        """Do deferred housekeeping: preallocate space and update the durability mark."""
        self.preallocate()
        self.files.note_durable()


def is_small(batch: JournalBatch) -> bool:
    return sum(map(len, batch.parts)) <= SMALL_BYTES


class DiskThread:
    """Runs `GroupCommit` in its own thread. `on_durable` is called on the event loop: inside
    `write` if the write finished during the brief wait, inside `collect`, or else in a later
    iteration."""

    def __init__(
        self,
        files: SegmentFiles,
        post: Callable[..., object],
        on_durable: Callable[[JournalBatch, float, int, int], None],
        on_error: Callable[[str], None],
    ) -> None:
        self._files = files
        self._group_commit = GroupCommit(files)
        self._post = post
        self._on_durable = on_durable
        self._on_error = on_error
        self._queue: queue.SimpleQueue[JournalBatch | int | None] = queue.SimpleQueue()
        self._reports: queue.SimpleQueue[FlushReport] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="quorate-journal", daemon=True)
        self._abandoned = False
        self._closed = Future[None]()
        self._unreported: JournalBatch | None = (
            None  # The last batch that is not yet reported durable.
        )
        self._is_awaited = False  # True while the loop will fetch the next report by itself.
        self._sync_begins: threading.Lock | None = None  # The thread releases it.
        # The loop does not wait before this time, because the disk was slow.
        self._no_wait_before = 0.0
        self._housekeeping_at = time.perf_counter()
        self._is_housekeeping_done = False
        self._thread.start()

    @property
    def is_full(self) -> bool:
        return self._group_commit.is_full

    def write(self, batch: JournalBatch) -> None:
        is_idle, self._unreported = self._unreported is None, batch
        if not is_idle or self._group_commit.is_full:
            self._queue.put(batch)
        elif batch.is_loop_busy and sum(map(len, batch.parts)) <= HAND_OVER_BYTES:
            self._hand_over(batch)
        elif batch.awaits_peers:
            self._is_awaited = True
            self._queue.put(batch)
        elif is_small(batch) and time.perf_counter() >= self._no_wait_before:
            self._wait_for(batch)
        else:
            self._queue.put(batch)

    def collect(self) -> None:
        if self._is_awaited:
            self._is_awaited = False
            self._drain_reports()

    def _hand_over(self, batch: JournalBatch) -> None:
        sync_begins = threading.Lock()
        sync_begins.acquire()
        self._sync_begins = sync_begins
        self._queue.put(batch)
        sync_begins.acquire(timeout=BLOCKING_WAIT_S)

    def _wait_for(self, batch: JournalBatch) -> None:
        self._is_awaited = True
        self._queue.put(batch)
        try:
            report = self._reports.get(timeout=BLOCKING_WAIT_S)
        except queue.Empty:
            self._no_wait_before = time.perf_counter() + BACKOFF_FACTOR * BLOCKING_WAIT_S
            self._is_awaited = False
            self._drain_reports()  # A report that arrived just now triggered no notification.
        else:
            self._is_awaited = False
            self._handle_report(report)

    def _drain_reports(self) -> None:
        while not self._reports.empty():
            self._handle_report(self._reports.get_nowait())

    def _handle_report(self, report: FlushReport) -> None:
        if report[0] is self._unreported:
            self._unreported = None
        self._on_durable(*report)

    def delete_before(self, index: int) -> None:
        self._queue.put(index)

    def size_bytes(self) -> int:
        return self._files.size_bytes()

    def close(self) -> None:
        """Finish all queued work, then end the thread."""
        self._queue.put(None)
        self._thread.join()

    def abandon(self) -> Future[None]:
        """End the thread without writing queued batches, as a crash would. The returned future
        completes when the files are closed, which must wait for any write in progress."""
        self._abandoned = True
        self._queue.put(None)
        return self._closed

    # The thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while self._process_tasks():
                pass
        except Exception as error:
            self._call_on_loop(self._on_error, f"the journal cannot be written: {error}")
        finally:
            try:
                self._files.close()
            finally:
                self._closed.set_result(None)

    def _process_tasks(self) -> bool:
        """Process all queued tasks in order. Return False when the thread should end."""
        tasks = self._take_tasks()
        if self._abandoned:
            return False
        started = time.perf_counter()
        for task in tasks:
            if isinstance(task, JournalBatch):
                self._group_commit.add(task)
        if (sync_begins := self._sync_begins) is not None and self._files.has_buffered:
            self._sync_begins = None
            self._group_commit.write()
            sync_begins.release()
        last_batch = self._group_commit.sync()
        if last_batch is not None:
            self._report(last_batch, time.perf_counter() - started)
        for task in tasks:
            if isinstance(task, int):
                self._files.delete_before(task)
        if None in tasks:
            self._files.note_durable()
            return False
        if started - self._housekeeping_at > HOUSEKEEPING_EVERY_S:
            self._group_commit.do_housekeeping()
            self._housekeeping_at = started
            # Tidy once more when idle, to record whether the last entries were committed.
            self._is_housekeeping_done = not tasks and not self._group_commit.is_full
        return True

    def _report(self, last_batch: JournalBatch, seconds: float) -> None:
        files = self._files
        self._reports.put((last_batch, seconds, files.fsyncs, files.bytes_written))
        if not self._is_awaited:
            self._call_on_loop(self._drain_reports)
        if not files.has_spare:
            self._group_commit.preallocate()  # The next write may need the spare file.

    def _take_tasks(self) -> list[JournalBatch | int | None]:
        """Wait for tasks and return them all, or return [] when housekeeping is due."""
        timeout_s = None if self._is_housekeeping_done else HOUSEKEEPING_EVERY_S
        try:
            tasks = [self._queue.get(timeout=timeout_s)]
        except queue.Empty:
            return []
        if timeout_s is None:
            # Postpone housekeeping so that it does not delay this write.
            self._housekeeping_at = time.perf_counter()
            self._is_housekeeping_done = False
        while not self._queue.empty():
            tasks.append(self._queue.get_nowait())
        return tasks

    def _call_on_loop(self, function: Callable[..., None], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            self._post(function, *arguments)
