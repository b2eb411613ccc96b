"""The host of a simulated node: its disk and background calls with latency, and its network."""

import asyncio
import contextlib
import contextvars
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from random import Random

from chaos.sim.raft.durable_log import DurableLog
from chaos.sim.raft.network import End, Fabric
from cluster.consensus.counters import RaftCounters
from cluster.consensus.io_interfaces import OnDurable
from cluster.consensus.log.data_folder_lock_and_checks import JOURNAL_FOLDER
from cluster.consensus.log.disk_writer_thread import GroupCommit, is_small
from cluster.consensus.log.segments import JournalBatch, SegmentFiles
from cluster.consensus.public_types import ConsensusConfig, SnapshotError
from cluster.consensus.snapshots.forked_child import BackgroundWork
from cluster.consensus.snapshots.receive_and_install import VerifiedSnapshot
lazy from chaos.sim.raft.node import Life

NOBODY = contextvars.Context()  # For callbacks that belong to no node.
FULL_RETRY_S = 0.1


class Pace:
    """The latencies of a node's machine, in seconds. Faults change them."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.write_s = (0.00002, 0.0002)
        self.fsync_s = rng.choice(((0.0002, 0.001), (0.0005, 0.004), (0.002, 0.02)))
        self.call_s = (0.0005, 0.01)
        self.stall_s = 0.0  # How long the loop stalls when a snapshot is restored.
        self.apply_s = 0.0  # The time to apply one entry.
        self.at_once = rng.random() < 0.5  # Whether small writes are synchronous.
        self.hangs = False  # While set, fsync does not return.
        self.fails = False  # the next fsync fails

    def mend(self) -> None:
        self.fsync_s = (0.0002, 0.002)
        self.call_s = (0.0005, 0.01)
        self.stall_s = self.apply_s = 0.0
        self.hangs = self.fails = False

    def draw(self, bounds: tuple[float, float]) -> float:
        return self._rng.uniform(*bounds)


class SimDisk:
    """Drives the real segment files through virtual time: gather, write, sync, report."""

    def __init__(
        self,
        pace: Pace,
        files: SegmentFiles,
        on_synced: Callable[[list[bytes]], None],
        on_durable: OnDurable,
        on_error: Callable[[str], None],
    ) -> None:
        self._pace = pace
        self._files = files
        self._commit = GroupCommit(files)
        self._on_synced = on_synced
        self._gathered: list[list[bytes]] = []  # copies: the files join the parts of a group
        self._report = on_durable
        self._uncollected: list[Callable[[], None]] | None = None  # Set until `collect`.
        self._on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._queue: deque[JournalBatch | int] = deque()
        self._taken: list[JournalBatch | int] = []
        self._is_busy = False
        self._closed = False
        self.is_flushed = False  # Whether it was closed cleanly with all data synced.

    @property
    def is_full(self) -> bool:
        return self._commit.is_full

    def write(self, batch: JournalBatch) -> None:
        is_free = not (self._is_busy or self._closed or self._pace.hangs or self._pace.fails)
        if is_free and batch.awaits_peers and not batch.is_loop_busy:
            self._uncollected = self._uncollected or []
        if is_free and self._pace.at_once and not self.is_full and is_small(batch):
            self._write_here(batch)
            return
        self._queue.append(batch)
        self._begin()

    def collect(self) -> None:
        reports = self._uncollected or ()
        self._uncollected = None
        for report in reports:
            report()

    def _on_durable(self, batch: JournalBatch, seconds: float, fsyncs: int, written: int) -> None:
        if self._uncollected is None:
            self._report(batch, seconds, fsyncs, written)
        else:
            self._uncollected.append(partial(self._report, batch, seconds, fsyncs, written))

    def _write_here(self, batch: JournalBatch) -> None:
        self._queue.append(batch)
        self._is_busy = True
        self._gather()
        try:
            if self._commit.write():
                self._finish()
            else:
                self._loop.call_later(FULL_RETRY_S, self._write)
        except OSError as error:
            self._loop.call_soon(self._fail, error)

    def delete_before(self, index: int) -> None:
        self._queue.append(index)
        self._begin()

    def size_bytes(self) -> int:
        return self._files.size_bytes()

    def close(self) -> None:
        self._gather()
        self._commit.sync()
        self.is_flushed = not self._files.has_buffered
        self._files.note_durable()
        self.abandon()

    def abandon(self) -> Future[None]:
        self._closed = True
        with contextlib.suppress(OSError):  # the machine may be without power
            self._files.close()
        ended = Future[None]()
        ended.set_result(None)
        return ended

    def _begin(self) -> None:
        if not self._is_busy and not self._closed:
            self._is_busy = True
            self._loop.call_later(self._pace.draw(self._pace.write_s), self._append)

    def _gather(self) -> None:
        tasks = list(self._queue)
        self._queue.clear()
        self._taken += tasks
        for task in tasks:
            if isinstance(task, JournalBatch):
                self._gathered.append(list(task.parts))
                self._commit.add(task)

    def _append(self) -> None:
        if self._closed:
            return
        self._gather()
        self._write()

    def _write(self) -> None:
        """Write now and sync after a delay, during which a power loss can tear the write."""
        if self._closed:
            return
        try:
            if self._commit.write():
                self._loop.call_later(self._pace.draw(self._pace.fsync_s), self._sync)
            else:
                self._loop.call_later(FULL_RETRY_S, self._write)
        except OSError as error:
            self._fail(error)

    def _sync(self) -> None:
        if self._closed:
            return
        if self._pace.hangs:
            self._loop.call_later(0.02, self._sync)
            return
        try:
            if self._pace.fails:
                self._pace.fails = False
                raise OSError(5, "Input/output error")
            self._finish()
        except OSError as error:
            self._fail(error)

    def _finish(self) -> None:
        files = self._files
        last = self._commit.sync()
        if last is not None:
            for parts in self._gathered:
                self._on_synced(parts)
            self._gathered = []
            self._on_durable(last, 0.001, files.fsyncs, files.bytes_written)
            if not files.has_spare:
                self._commit.preallocate()
        for task in self._taken:
            if isinstance(task, int):
                files.delete_before(task)
        self._taken = []
        self._is_busy = False
        if self._queue:
            self._begin()
        else:
            self._tidy()

    def _tidy(self) -> None:
        """Do the journal's housekeeping, and retry while the disk is full."""
        if self._closed or self._is_busy:
            return
        try:
            self._commit.do_housekeeping()
        except OSError as error:
            self._fail(error)
        if self._commit.is_full:
            self._loop.call_later(FULL_RETRY_S, self._tidy)

    def _fail(self, error: OSError) -> None:
        self._closed = True
        self._on_error(f"the journal cannot be written: {error}")


class SimAside:
    """Stands in for the forked snapshot process: it writes at once, and finishes after a delay."""

    def __init__(self, pace: Pace) -> None:
        self._pace = pace

    async def run(self, work: BackgroundWork) -> None:
        pace = self._pace
        try:
            work(lambda: True)
        except OSError as error:
            raise SnapshotError(str(error)) from error
        await asyncio.sleep(pace.draw(pace.call_s))

    def kill(self) -> None:
        """Does nothing, because the caller cancels the task that waits in `run`."""


class SimHost:
    """The `Host` of one node process."""

    def __init__(self, life: Life, fabric: Fabric) -> None:
        self._life = life
        self._fabric = fabric
        self.timer_s = life.node.timer_s
        self.storage = life.node.storage
        self.end: End | None = None
        self.disk: SimDisk | None = None
        self.durable_log: DurableLog | None = None

    def open_network(
        self,
        config: ConsensusConfig,
        key: bytes,
        counters: RaftCounters,
        wake: Callable[[], None],
    ) -> End:
        self.end = End(self._fabric, self._life, wake, config.meta)
        return self.end

    def epoch(self, peer: str) -> int:
        """Return the epoch of the current connection to the peer, or 0 if there is none."""
        return self.end.epoch(peer) if self.end is not None else 0

    @property
    def has_read_all(self) -> bool:
        """Whether the node has handled all messages that have arrived."""
        return self.end is None or not self.end.inbox

    def open_disk(
        self, files: SegmentFiles, on_durable: OnDurable, on_error: Callable[[str], None]
    ) -> SimDisk:
        assert self.end is not None
        folder = self._life.node.config.data_dir / JOURNAL_FOLDER
        self.durable_log = DurableLog(self.storage, folder, self.end.cluster_id)
        pace = self._life.node.pace
        self.disk = SimDisk(pace, files, self.durable_log.synced, on_durable, on_error)
        return self.disk

    async def offload[T](self, job: Callable[[], T]) -> T:
        machine, pace = self._life.node, self._life.node.pace
        await asyncio.sleep(pace.draw(pace.call_s))
        if self._life.is_over:
            raise asyncio.CancelledError
        result = job()
        if pace.stall_s and isinstance(result, VerifiedSnapshot):
            machine.pause()
            machine.world.loop.call_later(pace.stall_s, machine.resume, context=NOBODY)
            await asyncio.sleep(0)
        return result

    def drop(self) -> None:
        """Close the connections and files, as the exit of a process does."""
        if self.end is not None:
            self.end.abort()
        if self.disk is not None:
            self.disk.abandon()
        self.storage.kill()

    def background_runner(self) -> SimAside:
        return SimAside(self._life.node.pace)
