"""Removes every copy of the log, and of the state, from before an index on this node.

The scrub starts a new journal segment and takes two snapshots after it. Ordinary compaction then
drops the older snapshots and segments, so a crash leaves nothing that recovery does not know. The
scrub itself deletes only files in `past`, on which the node never depends.

Each step that gives up a part of the log first waits for those who still need that part. The scrub
holds nothing while it waits, so ordinary snapshots go on.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from .io_interfaces import RaftHost
from .log.compacted_log_archive import remove_archived
from .log.disk_writer_thread import Disk
from .log.journal import LogSpiller
from .log.segments import SegmentFiles
from .members.regions_and_generations import NO_LAYOUT
from .members.scrub_reports import ScrubReports
from .public_types import SnapshotError
from .pysyncobj_patches import now
from .raft_protocol import RaftCore
from .snapshots.receive_and_install import SnapshotReceiver
from .snapshots.snapshotter import TRIM_ENTRIES, Snapshotter
from .snapshots.store import SNAPSHOTS_KEPT, SnapshotStore

POLL_S = 0.2
TURN_WAIT_S = 3_600.0  # A voter whose scrub hangs must not stop the others for ever.
FOLLOWER_WAIT_S = 600.0  # After this time, a slow follower needs a snapshot.


@dataclass
class LogScrub:
    """The part of a scrub that concerns Raft's files. Its methods raise SnapshotError and OSError,
    and can then be repeated."""

    reports: ScrubReports
    core: RaftCore
    host: RaftHost
    disk: Disk
    files: SegmentFiles
    store: SnapshotStore
    snapshotter: Snapshotter
    receiver: SnapshotReceiver
    spiller: LogSpiller

    async def run(self, index: int, is_archived: Callable[[int], bool]) -> None:
        """Remove the entries up to the applied `index`, and all earlier states. `is_archived` says
        whether the log archive of the backups has all entries up to an index."""
        core = self.core
        await self.until(lambda: core.journal.durable_index >= index, "waiting for its disk")
        first_segment = self.files.end_segment()
        await self._extend_log(lambda: self.files.last_sequence >= first_segment)
        # A truncation can leave an older segment with the highest base.
        newest = max(index, self.files.highest_base_index)
        for _ in range(SNAPSHOTS_KEPT):
            newest = await self._take_snapshot_after(newest, is_archived)
        oldest = await self.host.offload(partial(self._verify_snapshots, index))
        await self._until_dispensable(oldest, is_archived)
        await self._remove_files(oldest, first_segment)
        await self._trim_memory(index + 1)  # The entry at the cut stays, as the sentinel.
        await self.spiller.rewrite(core.journal, self.host.offload)
        while self.spiller.has_retired_files:
            if core.journal.read_ahead is not None:
                core.journal.read_ahead.clear()
            await self._pause("waiting for a reader of the log")
        self.receiver.abandon_up_to(index)
        await self.host.offload(partial(self.store.storage.sync_folder, self.store.folder))

    async def until(self, condition: Callable[[], bool], activity: str) -> None:
        while not condition():
            await self._pause(activity)

    async def _pause(self, activity: str) -> None:
        self.reports.activity = activity
        await asyncio.sleep(POLL_S)

    async def _extend_log(self, is_long_enough: Callable[[], bool]) -> None:
        while not is_long_enough():
            if self.core.journal.last_index <= self.core.engine.applied_index:
                self.reports.request_entry()
            await self._pause("waiting for a log entry from the leader")

    async def _take_snapshot_after(self, index: int, is_archived: Callable[[int], bool]) -> int:
        engine = self.core.engine
        await self._extend_log(lambda: engine.applied_index > index)
        # On a short disk, a snapshot would begin by giving up the older one.
        await self.until(lambda: not self.snapshotter.is_disk_short, "waiting for free disk space")
        await self._until_dispensable(engine.applied_index, is_archived)
        async with self.turn("writing a snapshot"):
            return await self.snapshotter.take()

    def _verify_snapshots(self, index: int) -> int:
        """Check that two intact snapshots follow `index` and none precedes it. Return the index of
        the older one."""
        snapshots = self.store.all()
        if len(snapshots) < SNAPSHOTS_KEPT or snapshots[-1].index <= index:
            raise SnapshotError("this node could not keep two new snapshots: free disk space")
        for snapshot in snapshots:
            if damage := self.store.damage_of(snapshot.index):
                raise SnapshotError(damage)
        return snapshots[-1].index

    async def _until_dispensable(self, index: int, is_archived: Callable[[int], bool]) -> None:
        """Wait until neither a restore nor `cluster lost` needs this node's log up to `index`."""
        await self.until(partial(is_archived, index), "waiting for the log archive")
        while regions := await self._regions_lacking(index):
            await self._pause(f"waiting for the region {', '.join(regions)} to catch up")

    async def _regions_lacking(self, index: int) -> list[str]:
        """Return the other regions whose failover could lose the entry at `index`."""
        members = self.core.member_tracker.current
        layout = members.layout or NO_LAYOUT
        own_region = layout.region_of(self.core.config.node_id)
        regions = [name for name in layout.names if name != own_region]
        if not regions:
            return []
        holders = {
            peer
            for peer, report in (await self.reports.ask()).items()
            # After a failover, the same index stands for another entry.
            if report.term == self.core.engine.term and report.stored_index >= index
        }
        lacking = []
        for region in regions:
            peers = {*layout.members_in(region)} & {*members.ids}
            if peers and 2 * len(peers & holders) <= len(peers):
                lacking.append(region)
        return lacking

    async def _remove_files(self, first_snapshot: int, first_segment: int) -> None:
        self.disk.delete_before(first_snapshot)
        await self.until(lambda: self.files.first_sequence >= first_segment, "removing old files")
        data = self.core.config.data_dir
        await self.host.offload(partial(remove_archived, data, first_snapshot, first_segment))

    async def _trim_memory(self, index: int) -> None:
        """Drop the tail that is kept for slow followers, or a new member would receive it."""
        give_up_at = now() + FOLLOWER_WAIT_S
        while self.core.engine.is_leader and now() < give_up_at:
            reports = await self.reports.ask()
            behind = [peer for peer, report in reports.items() if report.stored_index < index]
            if not behind:
                break
            await self._pause(f"waiting for {', '.join(behind)} to catch up")
        journal = self.core.journal
        while journal.first_index < index:
            journal.trim(min(index, journal.first_index + TRIM_ENTRIES))
            await asyncio.sleep(0)

    @asynccontextmanager
    async def turn(self, activity: str) -> AsyncIterator[None]:
        """Do heavy work in this block, which one voter at a time enters. A voter claims the turn
        before it asks the others, so at least one of two rivals sees the other's claim."""
        reports = self.reports
        tracker = self.core.member_tracker
        give_up_at = now() + TURN_WAIT_S
        try:
            while tracker.is_voter:
                reports.has_turn = True
                rivals = [peer for peer, report in (await reports.ask()).items() if report.has_turn]
                if not rivals or now() >= give_up_at:
                    break
                reports.activity = f"waiting for the scrub of {min(rivals)}"
                if min(rivals) < self.core.config.node_id:  # The lowest id keeps its claim.
                    reports.has_turn = False
                await asyncio.sleep(POLL_S)
            reports.activity = activity
            yield
        finally:
            reports.has_turn = False
            reports.activity = "checking its files"
