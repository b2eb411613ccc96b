"""Test rig: a backup scheduler with its own backup folder and a minimal fake node."""

import asyncio
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from cluster.actors.maintenance.backup_scheduler import BackupPolicy, BackupScheduler
from cluster.backup.layout_and_retention import OWNER_FILE, BackupFolder, FolderOwner, decode_owner
from cluster.backup.log_archive import archived_log_files, read_entries
from cluster.backup.node_interface import BackupSource
from cluster.consensus import ReadError, ReadFailure
from cluster.consensus.members.member_list import initial_members
from cluster.consensus.snapshots.file import SnapshotFile, write_snapshot_file
from cluster.machine import snapshot
from cluster.machine.state import State
from quorate.testing.simulation.node_clock import SimClock

CLUSTER = b"c" * 16
STORE = "memory://bucket"
DIGEST = 7  # the state's digest after every entry


class FakeConsensus:
    cluster_id = CLUSTER.hex()
    term = 1
    _core = None

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.applied = 0
        self.newest_snapshot: SnapshotFile | None = None

    async def snapshot_now(self) -> int:
        path = self.folder / "newest.snap"
        with path.open("wb") as file:
            write_snapshot_file(
                file, cluster=CLUSTER, index=self.applied, term=1,
                members=initial_members(["a"]), chunks=snapshot.dump(State()),
            )  # fmt: skip
        self.newest_snapshot = SnapshotFile(path, self.applied, 1)
        return self.applied


class FakeRaft:
    """A node that has applied `applied` of the `committed` entries that its cluster has."""

    def __init__(self, folder: Path, applied: int, folders: str) -> None:
        self.consensus = FakeConsensus(folder)
        self.state = State()
        self.is_leader = False
        self.has_majority = True
        self.epoch, self.known = 1, set(folders)
        self.applied_index = self.consensus.applied = self.committed = applied
        self.reads = 0
        self._listener: Callable[[int, int, bytes], None] = lambda *_: None

    def on_entry(self, listener: Callable[[int, int, bytes], None]) -> None:
        self._listener = listener

    def on_restored(self, listener: Callable[[State], None]) -> None:
        """Does nothing, because this node never restores a snapshot."""

    def folders(self) -> tuple[int, set[str]]:
        return self.epoch, self.known

    async def read_index(self, timeout_ms: int) -> int:
        self.reads += 1
        if not self.has_majority:
            raise ReadError(ReadFailure.NO_QUORUM)
        self.apply(self.committed - self.applied_index)
        return self.applied_index

    def apply(self, count: int) -> None:
        for _ in range(count):
            self.applied_index = self.consensus.applied = self.applied_index + 1
            self._listener(self.applied_index, DIGEST, b"entry")
        self.committed = max(self.committed, self.applied_index)


class FakeHistory:
    """An empty history that reports the given ranges of log entries as missing."""

    def __init__(self, *lacks: tuple[int, int]) -> None:
        self.lacks = lacks
        self.pruner = SimpleNamespace(long_read=nullcontext)
        self.path = Path()

    def missing_ranges(self, index: int) -> tuple[tuple[int, int], ...]:
        return self.lacks

    async def flushed(self, index: int) -> None:
        pass


class Rig:
    """A backup scheduler that runs one iteration for each call of `turn`."""

    def __init__(
        self, root: Path, applied: int, folders: str, store: str = "", keep: int = 7,
        history: FakeHistory | None = None,
    ):  # fmt: skip
        root.mkdir(exist_ok=True)
        self.raft = FakeRaft(root, applied, folders)
        self.backup_folder = BackupFolder(root / "shelf", CLUSTER.hex())
        source = BackupSource(cast(Any, self.raft.consensus), cast(Any, history), "a", "1")
        has_history = history is not None
        if history is not None:
            history.path = root / "history.sqlite"
        habits = BackupPolicy(root / "shelf", 3_600.0, keep, has_history, True, store, 3_600.0)
        clock = SimClock(asyncio.get_running_loop())
        self.backup_scheduler = BackupScheduler(cast(Any, self.raft), source, habits, clock)

    async def turn(self) -> None:
        await self.backup_scheduler.run_once()

    async def sent(self) -> None:
        """Runs an iteration that uploads to the store, and waits for the upload to finish."""
        self.backup_scheduler._upload_at = 0.0
        await self.turn()
        assert self.backup_scheduler._upload_task is not None
        await self.backup_scheduler._upload_task

    def kept(self) -> list[int]:
        if not self.backup_folder.folder.is_dir():
            return []
        return [
            i
            for file in archived_log_files(self.backup_folder.folder)
            for i, _, _ in read_entries(file.path)
        ]

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.backup_folder.folder.iterdir()}

    def mark(self) -> FolderOwner:
        return decode_owner((self.backup_folder.folder / OWNER_FILE).read_bytes(), "here")

    @property
    def refused(self) -> float:
        return self.backup_scheduler.gauges()["quorate_backup_place_refused"]


async def lived(root: Path, entries: int = 50, folders: str = "abc", store: str = "") -> Rig:
    """Returns the rig of a stopped cluster that archived its log and wrote a full backup."""
    old = Rig(root, 1, folders, store)
    old.raft.is_leader = True
    await old.turn()
    old.raft.apply(entries)
    await old.turn()
    if store:
        await old.sent()
    await old.backup_scheduler.on_stop()
    return old
