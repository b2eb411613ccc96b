"""Takes snapshots in a forked child while the node keeps running, and then compacts the log.

The child writes and syncs the state as of the fork. The parent then waits until the job history is
durable (`before_truncate`), renames the file and drops the log that it covers.

Only a snapshot can shorten the journal, so the journal must never take the snapshot's space. When
the disk is *short*, the node gives up its older snapshot and takes a new one early. If the journal
still comes too close, the node takes no entries until that snapshot is written.
"""

import asyncio
import contextlib
import logging
import os
from functools import partial
from pathlib import Path

from cluster.consensus.io_interfaces import RaftHost
from cluster.consensus.log.disk_writer_thread import Disk
from cluster.consensus.public_types import (
    MIB,
    EstimatesSnapshot,
    ReplicatedMachine,
    SnapshotError,
    WatchesFork,
)
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.raft_protocol import RaftCore

from .derived_data import remove_derived_data, write_with_derived_data
from .file import SnapshotFile
from .forked_child import BackgroundWork
from .interim import SPARE_SEGMENTS, InterimSnapshots
from .store import TEMP_SUFFIX, SnapshotStore
from .turns import SnapshotTurns

logger = logging.getLogger("quorate.consensus.snapshotter")

RETRY_AFTER_S = 10.0
RETRY_AFTER_S_MAX = 300.0  # for a snapshot that is not due
LOG_MEMORY_BYTES = 64 << 20  # unless the configuration has `log_memory_bytes`
TRIM_ENTRIES = 10_000  # Freeing this many entries takes about 2 ms.
LEADER_INTERVAL_FACTOR = (
    1.5  # the leader waits longer, so that followers snapshot first and not all at once
)
# A follower that needs a snapshot may delay compaction until the log is this many times as large as
# it normally gets. That size grows with the snapshot, as does the time that a transfer takes.
LOG_BYTES_FACTOR = 4
LOG_MEMORY_FACTOR = 3  # The same bound for `log_memory_bytes`, as small entries cannot be spilled.
OVERDUE_FACTOR = 2  # At this multiple of `log_memory_bytes`, a snapshot is taken out of turn.
HUNG_AFTER_S = 60.0  # The child is killed if its file has not grown for this long.
CHECK_INTERVAL_S = 1.0
HISTORY_WAIT_S = 60.0
STAGGER_S_MIN = 0.1
# Free space beyond the next snapshot, below which the disk is short and the journal waits.
SHORT_SEGMENTS, LAST_SEGMENTS = 3.0, 1.5
# If compaction is blocked, the node refuses entries at this multiple of the size limit.
STUCK_FACTOR = 8
APPLIED_RATIO_MIN = (
    8  # Unapplied entries may be at most 1/8 of those that a new snapshot would cover.
)


class Snapshotter:
    """Decides when to take a snapshot, takes it and compacts the log."""

    def __init__(
        self,
        core: RaftCore,
        machine: ReplicatedMachine,
        store: SnapshotStore,
        disk: Disk,
        host: RaftHost,
    ) -> None:
        self.turns = SnapshotTurns(core, machine)
        self._core = core
        self._machine = machine
        self._store = store
        self._disk = disk
        self._host = host
        self._runner = host.background_runner()
        self._interim = InterimSnapshots(core, machine, store, host)
        self._due_since: float | None = None
        self._task: asyncio.Task[int] | None = None
        self._verify_task: asyncio.Task[None] | None = None
        self._closing = False
        self._not_before = 0.0
        self._estimator = machine if isinstance(machine, EstimatesSnapshot) else None
        self._is_short = False
        self._checked_at, self._added_when_checked = 0.0, 0
        self._written_bytes = 0  # of the snapshot in progress
        self._failures = 0  # in a row
        self._retry_at = 0.0
        self.lasting_error = (
            ""  # Why the last snapshot has failed, if the one before it failed too.
        )
        self.newest_bytes = 0
        self.newest: SnapshotFile | None = None

    def record_newest(self, snapshot: SnapshotFile) -> None:
        if self.newest is not None and self.newest.index > snapshot.index:
            return  # a newer one was installed while this one was written
        self.newest = snapshot
        self._interim.abandon()
        with contextlib.suppress(OSError):
            self.newest_bytes = self._store.size(snapshot)

    def snapshot_if_due(self) -> None:
        """Starts a snapshot when the journal has grown enough since the last one."""
        self._watch_disk()
        if self._interim.task is not None:
            self._interim.abandon_if_short()
        if self._task is not None or self._closing or now() < self._not_before:
            return
        if self._is_short and self._can_free_space():
            self._start()
            return
        core, interval = self._core, self._interval_bytes()
        # Small entries take several times their size in memory, and are never spilled.
        memory = core.journal.grown_memory_bytes(self.newest.index if self.newest else 0)
        memory_max = core.config.log_memory_bytes or max(interval, LOG_MEMORY_BYTES)
        growth = max(core.journal.grown_bytes / interval, memory / memory_max)
        if growth >= (LEADER_INTERVAL_FACTOR if core.engine.is_leader else 1):
            # If a pause is possible, the nodes agree on their turns instead.
            cannot_wait = growth >= LEADER_INTERVAL_FACTOR or self.turns.are_needed()
            if self._has_replayed() and (cannot_wait or self._has_let_others_go_first()):
                self._start()
        elif self._interim.is_due() and self._has_replayed() and self._has_let_others_go_first():
            self._due_since = None
            self._interim.start_if_room(self._expected_bytes())

    def _has_let_others_go_first(self) -> bool:
        """All replicas apply the same log, so their snapshots become due together. Each waits for
        the duration of one snapshot per voter with a lower id."""
        config = self._core.config
        if not config.staggers_snapshots:
            return True
        if self._due_since is None:
            self._due_since = now()
        ahead = sum(voter < config.node_id for voter in self._core.member_tracker.voters)
        return now() >= self._due_since + ahead * max(self._interim.cost_s, STAGGER_S_MIN)

    def retry_if_failed(self) -> None:
        """Repeat a failed snapshot even if none is due, to learn whether snapshots work again."""
        if self._failures and self._task is None and not self._closing and now() >= self._retry_at:
            self._start()

    @property
    def is_disk_short(self) -> bool:
        return self._is_short

    @property
    def is_making_room(self) -> bool:
        """Whether the disk is short and a snapshot in progress will free space."""
        return self._is_short and self._task is not None

    def _expected_bytes(self) -> int:
        return (self._estimator.next_snapshot_bytes if self._estimator else 0) or self.newest_bytes

    def _watch_disk(self) -> None:
        core = self._core
        if self._estimator is None or not self._estimator.next_snapshot_bytes:
            return
        is_tight = self._is_short or core.journal.disk_is_full
        is_due = is_tight and now() - self._checked_at >= CHECK_INTERVAL_S
        if not is_due and core.journal.added_bytes - self._added_when_checked < MIB:
            return
        self._checked_at, self._added_when_checked = now(), core.journal.added_bytes
        try:
            free = self._store.free_bytes()
            if free < self._expected_bytes() + SPARE_SEGMENTS * core.config.segment_bytes:
                self._interim.abandon()
                self._store.remove_interim()
                free = self._store.free_bytes()
        except OSError:
            return  # The journal reports a disk that fails.
        # The journal takes its space a segment at a time.
        segments = (
            free - max(self._expected_bytes() - self._written_bytes, 0)
        ) / core.config.segment_bytes
        self._is_short = segments < SHORT_SEGMENTS
        core.space.awaits_snapshot = segments < LAST_SEGMENTS and self._task is not None

    def _can_free_space(self) -> bool:
        journal = self._core.journal
        if journal.disk_is_full:
            self._not_before = now() + CHECK_INTERVAL_S
            return self._core.engine.applied_index > 1
        return journal.grown_bytes >= self._core.config.segment_bytes // 2 and self._has_replayed()

    async def _drop_older_snapshot(self) -> None:
        """Give up the fallback for a damaged snapshot, and the journal that only it needs."""
        newest = self.newest
        if newest is not None and await self._host.offload(lambda: self._store.keep_only(newest)):
            self._disk.delete_before(newest.index)

    def _interval_bytes(self) -> int:
        """Return how much the journal grows between two snapshots. Writing much more snapshot than
        journal would be worse than a longer replay."""
        return max(self._core.config.snapshot_journal_bytes, self.newest_bytes // 2)

    def _has_replayed(self) -> bool:
        """Return whether most of the log since the last snapshot is applied. A snapshot taken early
        in a replay covers little, so each restart would have more to replay."""
        core = self._core
        applied = core.engine.applied_index
        snapshot_index = self.newest.index if self.newest is not None else 1
        unapplied = core.journal.last_index - applied
        ratio = 1 if core.applier.is_behind() else APPLIED_RATIO_MIN  # It may never catch up.
        return unapplied * ratio <= applied - snapshot_index

    async def take(self) -> int:
        """Take a snapshot, after any running one, and return its index. Raises SnapshotError."""
        while self._task is not None:
            await asyncio.wait([self._task])
        if self._closing:
            raise SnapshotError("no snapshot is taken, because the node is stopping")
        task = self._start()
        try:
            await asyncio.wait((task,))  # `shield` logs errors that come after a cancellation
            return task.result()
        except asyncio.CancelledError:
            if task.cancelled():
                raise SnapshotError("no snapshot is taken, because the node is stopping") from None
            raise

    async def close(self) -> None:
        self.abort()
        tasks = [task for task in (self._task, self._verify_task, self._interim.task) if task]
        if tasks:
            await asyncio.wait(tasks)

    def abort(self) -> None:
        self._closing = True
        self._interim.abandon()
        self._runner.kill()
        for task in (self._verify_task, self._task):
            if task is not None:
                task.cancel()

    def _start(self) -> asyncio.Task[int]:
        self._interim.abandon()
        self._due_since = None
        self._task = asyncio.create_task(self._take_in_turn())
        self._task.add_done_callback(self._on_snapshot_done)
        return self._task

    def _on_snapshot_done(self, task: asyncio.Task[int]) -> None:
        self._task, self._written_bytes = None, 0
        self._core.space.awaits_snapshot = False
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            self._failures = 0
            self.lasting_error = ""
            return
        self._failures += 1
        if self._failures > 1:
            self.lasting_error = str(error) or repr(error)
        self._retry_at = now() + min(self._failures * RETRY_AFTER_S, RETRY_AFTER_S_MAX)
        self._not_before = now() + RETRY_AFTER_S
        if not self._closing:
            self._core.counters.snapshots_failed += 1
            logger.error("this node could take no snapshot: %s", error)

    async def _take_in_turn(self) -> int:
        async with self.turns.turn(self._is_overdue):
            return await self._take_snapshot()

    def _is_overdue(self) -> bool:
        """Return whether the log takes too much disk space or memory to wait for other nodes."""
        core = self._core
        memory = core.journal.grown_memory_bytes(self.newest.index if self.newest else 0)
        return self._is_short or 0 < OVERDUE_FACTOR * core.config.log_memory_bytes <= memory

    async def _take_snapshot(self) -> int:
        core = self._core
        if self._is_short:
            await self._drop_older_snapshot()
        if isinstance(self._machine, WatchesFork):
            await self._machine.prepare_fork()
        while core.applier.is_mid_entry:  # noqa: ASYNC110  (for some turns of the loop)
            await asyncio.sleep(0)
        index = core.engine.applied_index
        term = core.journal.term_at(index)
        if self.newest is not None and self.newest.index >= index:
            return self.newest.index
        if term is None:
            raise SnapshotError(
                f"entry {index} is not in the log, so no snapshot can be taken at it"
            )
        self._check_space()
        growth_bytes, core.journal.grown_bytes = core.journal.grown_bytes, 0
        temporary = self._store.folder / f"taking-{os.getpid()}{TEMP_SUFFIX}"
        spent_s = core.applier.spent_s
        began_at = now()
        try:
            members = core.member_tracker.at(index)
            target = SnapshotFile(temporary, index, term)
            write = partial(write_with_derived_data, self._machine, self._store, target, members)
            await self._run_child(temporary, write)
            self._interim.note_written(began_at)
            # Wait before renaming, because a restart never replays entries before the newest
            # snapshot.
            await self._await_durable_history(index)
            snapshot = await self._host.offload(lambda: self._publish(temporary, index, term))
        except BaseException:
            # Otherwise the retry would wait for the same growth again.
            core.journal.grown_bytes += growth_bytes
            with contextlib.suppress(OSError):
                self._store.storage.remove(temporary)  # The journal may need this space.
            remove_derived_data(self._store, but=self.newest)
            raise
        remove_derived_data(self._store, but=snapshot)
        core.counters.snapshots_taken += 1
        self._interim.note_covered(spent_s)
        self.record_newest(snapshot)
        while not self._closing and not core.halted and self._compact():  # noqa: ASYNC110
            await asyncio.sleep(0)
        if self._is_short and not self._closing and not core.halted:
            await self._drop_older_snapshot()
        return index

    async def _run_child(self, path: Path, work: BackgroundWork) -> None:
        """Fork before the state can change, and wait for the child while its file keeps growing."""
        watch = asyncio.create_task(self._kill_if_hung(path))
        brake = asyncio.create_task(self._kill_if_too_large())
        self._core.run_soon()  # The fork is slow, so continue in the next loop iteration.
        try:
            await self._runner.run(work)
        except SnapshotError as error:
            if brake.done() and (reason := brake.result()):
                raise reason from error
            if watch.done():
                raise SnapshotError(
                    "the snapshot was abandoned, because the process that writes it did nothing "
                    f"for {HUNG_AFTER_S:g} s"
                ) from error
            raise
        finally:
            watch.cancel()
            brake.cancel()

    async def _kill_if_too_large(self) -> SnapshotError | None:
        try:
            if isinstance(self._machine, WatchesFork):
                await self._machine.watch_fork()
        except SnapshotError as reason:
            self._runner.kill()
            return reason
        return None

    async def _kill_if_hung(self, path: Path) -> None:
        """Kill the child if its file stops growing."""
        size, grown_at = -1, now()
        while now() - grown_at < HUNG_AFTER_S:
            await asyncio.sleep(CHECK_INTERVAL_S)
            previous_size = size
            with contextlib.suppress(OSError):
                size = self._written_bytes = self._store.bytes_of(path)
            if size != previous_size:
                grown_at = now()
        self._runner.kill()

    async def _await_durable_history(self, index: int) -> None:
        """Wait until the history is durable up to `index`. On failure the log is kept, and if it
        has grown too long, the node stops accepting entries."""
        core, config = self._core, self._core.config
        try:
            async with asyncio.timeout(HISTORY_WAIT_S):
                await self._machine.before_truncate(index)
        except Exception as error:
            limit = STUCK_FACTOR * max(config.snapshot_journal_bytes, config.trailing_bytes)
            core.space.log_is_stuck = core.journal.log_bytes > limit
            core.counters.errors["history_behind"] += 1
            why = str(error) or f"no answer within {HISTORY_WAIT_S:g} s"
            raise SnapshotError(
                f"the history is not written up to entry {index}, so the Raft log cannot be "
                f"shortened, and {core.journal.log_bytes} bytes of log are kept: {why}"
            ) from error
        core.space.log_is_stuck = False

    # Damage found while running ------------------------------------------------------------

    def verify_rejected(self, index: int) -> None:
        """Verify a snapshot that a follower rejected, and replace it if it is damaged."""
        if self._verify_task is None and not self._closing:
            self._verify_task = asyncio.create_task(self._verify(index))
            self._verify_task.add_done_callback(self._on_verify_done)

    def _on_verify_done(self, task: asyncio.Task[None]) -> None:
        self._verify_task = None
        if not task.cancelled() and task.exception() is not None:
            logger.error(
                "a follower needs a snapshot, but this leader has no snapshot to send: %s",
                task.exception(),
            )

    async def _verify(self, index: int) -> None:
        replicator, store = self._core.replicator, self._store
        damage = await self._host.offload(lambda: store.damage_of(index))
        if not damage:
            replicator.clear_snapshot_suspicion(index)
            return
        self._core.counters.errors["rotten_snapshot"] += 1
        logger.error("this node's snapshot is damaged: %s; taking a new one", damage)
        store.corrupt.add(index)
        replicator.drop_senders()
        if self.newest is not None and self.newest.index == index:
            self.newest = None
        newer = await self.take()
        store.corrupt.discard(index)
        if newer != index:  # Otherwise the new file has overwritten it.
            await self._host.offload(lambda: store.discard(index))
        replicator.drop_senders()

    def _check_space(self) -> None:
        """Fail early if the snapshot cannot fit, so that it does not use up the journal's space."""
        folder = self._store.folder
        needed = min(self._expected_bytes(), self.newest_bytes)  # The state may have shrunk.
        free = self._store.free_bytes(needed)
        if free < needed:
            raise SnapshotError(
                f"there is no room for a new snapshot: {folder} has {free} bytes left, the last "
                f"one took {self.newest_bytes}; free space on this disk"
            )

    def _publish(self, temporary: Path, index: int, term: int) -> SnapshotFile:
        """Verify the file and give it its final name."""
        self._store.validate_as(temporary, index, term)
        return self._store.publish(temporary, index, term)

    def _compact(self) -> bool:
        """Compact the log. Keep a tail in memory for slow followers, and keep the segments on disk
        that the older snapshot needs. Return True if only a slice was dropped, and more is left."""
        core = self._core
        if self.newest is None:  # It was found damaged between two slices.
            return False
        journal, config = core.journal, core.config
        keep_from = journal.trailing_index(
            self.newest.index, config.trailing_entries, config.trailing_bytes
        )
        if not core.guards.on("c5_trailing_log"):
            keep_from = self.newest.index
        if not core.guards.on("c5_keep_transfer"):
            core.replicator.drop_senders()
        limit = LOG_BYTES_FACTOR * max(self._interval_bytes(), config.trailing_bytes)
        needed = core.replicator.lowest_needed_index()
        is_short = (
            self._is_short or 0 < LOG_MEMORY_FACTOR * config.log_memory_bytes < journal.memory_bytes
        )
        if needed is not None and journal.log_bytes < limit and not is_short:
            keep_from = min(keep_from, needed)
        journal.trim(min(keep_from, journal.first_index + TRIM_ENTRIES))
        if journal.first_index < keep_from:
            return True
        snapshots = self._store.all()
        if snapshots:
            self._disk.delete_before(min(snapshot.index for snapshot in snapshots))
        return False
