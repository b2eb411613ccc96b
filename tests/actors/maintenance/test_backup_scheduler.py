"""Tests automatic backups: which cluster owns a backup folder, and slow or failing stores."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import fsspec
import pytest
from backup_scheduler_rig import CLUSTER, STORE, Rig, lived
from fsspec.implementations.memory import MemoryFileSystem

from cluster.actors.maintenance import backup_scheduler as keeping
from cluster.backup import open_backup_file
from cluster.backup.layout_and_retention import OWNER_FILE, FolderOwner
from cluster.backup.log_archive import LogArchiveWriter, archived_log_files, read_entries
from cluster.backup.object_store import ObjectStoreFolder
from cluster.consensus.network.message_format import SnapshotStatus


@pytest.fixture(autouse=True)
def looks_each_turn(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(keeping, "CHECK_INTERVAL_S", 0.0)
    yield
    fsspec.filesystem("memory").store.clear()


def without_mark(old: Rig) -> None:
    """Removes the owner file, which earlier releases did not write."""
    (old.backup_folder.folder / OWNER_FILE).unlink()


async def test_a_new_cluster_claims_the_folder_and_archives_its_whole_log(tmp_path: Path) -> None:
    rig = await lived(tmp_path)
    assert rig.mark() == FolderOwner(1, ("a", "b", "c"))
    assert rig.kept() == list(range(2, 52))
    assert [full.index for full in rig.backup_folder.full_backups()] == [1]
    assert rig.raft.reads == 0, "nothing was in doubt"


@pytest.mark.parametrize("applied", [5, 5_000])
async def test_a_cluster_that_lost_its_data_leaves_the_old_backups_alone(
    tmp_path: Path, applied: int, caplog: pytest.LogCaptureFixture
) -> None:
    before = (await lived(tmp_path)).files()
    new = Rig(tmp_path, applied, "xyz", keep=1)
    new.raft.is_leader = True
    for _ in range(3):
        new.raft.apply(10)
        await new.turn()
    await new.backup_scheduler.on_stop()
    assert new.files() == before
    assert new.refused == 1
    (told,) = [record.message for record in caplog.records if record.name == "quorate.keeper"]
    assert "other data folders" in told
    assert str(new.backup_folder.folder) in told


async def test_an_unclaimed_folder_that_is_ahead_of_the_log_is_refused(tmp_path: Path) -> None:
    old = await lived(tmp_path)
    without_mark(old)
    before = old.files()
    new = Rig(tmp_path, 20, "xyz")
    await new.turn()
    assert new.refused == 1
    new.raft.apply(1_000)
    await new.turn()
    assert new.refused == 1, "to outgrow it does not make it one's own"
    assert new.files() == before


async def test_a_folder_of_an_earlier_release_is_adopted(tmp_path: Path) -> None:
    without_mark(await lived(tmp_path))
    new = Rig(tmp_path, 51, "abc")
    await new.turn()
    new.raft.apply(1)
    await new.turn()
    assert new.kept() == list(range(2, 53))
    assert new.mark().folders == ("a", "b", "c")


async def test_a_cluster_that_was_rolled_back_refuses_its_newer_backup_folder(
    tmp_path: Path,
) -> None:
    """The data folders are the same but older, as if all disks were restored from images."""
    old = await lived(tmp_path)
    old.backup_folder.path_for(51, 1_000).write_bytes(b"")
    new = Rig(tmp_path, 30, "abc")
    await new.turn()
    assert new.refused == 1


async def test_a_lagging_node_catches_up_before_it_judges_the_folder(tmp_path: Path) -> None:
    old = await lived(tmp_path)
    old.backup_folder.path_for(51, 1_000).write_bytes(b"")
    late = Rig(tmp_path, 30, "a")
    late.raft.committed = 51
    late.raft.has_majority = False
    await late.turn()
    assert (late.refused, late.raft.reads) == (0, 1)
    assert late.kept() == list(range(2, 52)), "what is not decided is not written to"
    late.raft.has_majority, late.raft.known = True, set("abc")
    await late.turn()
    assert late.refused == 0
    assert len(late.kept()) == 50 + 21


async def test_a_cluster_that_does_not_know_its_folders_yet_waits(tmp_path: Path) -> None:
    rig = Rig(tmp_path, 1, "")
    rig.raft.apply(3)
    await rig.turn()
    assert not rig.backup_folder.folder.exists()
    rig.raft.known = {"a"}
    await rig.turn()
    assert rig.kept() == [2, 3, 4]


async def test_new_members_are_added_to_the_owner_file(tmp_path: Path) -> None:
    rig = await lived(tmp_path)
    rig.raft.epoch, rig.raft.known = 3, set("abcd")
    await rig.turn()
    assert rig.mark() == FolderOwner(3, tuple("abcd"))
    behind = Rig(tmp_path, 51, "abcd")
    behind.raft.epoch = 2
    await behind.turn()
    assert rig.mark().epoch == 3


async def test_a_new_folder_is_started_once_the_refused_one_is_moved_away(tmp_path: Path) -> None:
    old = await lived(tmp_path)
    new = Rig(tmp_path, 5, "xyz")
    new.raft.is_leader = True
    new.raft.apply(2)
    await new.turn()
    old.backup_folder.folder.rename(tmp_path / "aside")
    await new.turn()
    assert new.refused == 0
    assert new.mark().folders == ("x", "y", "z")
    assert new.kept() == [6, 7]
    assert [full.index for full in new.backup_folder.full_backups()] == [7]


async def test_a_folder_that_is_moved_away_while_in_use_is_recreated(tmp_path: Path) -> None:
    rig = await lived(tmp_path)
    await rig.turn()
    rig.raft.apply(1)
    await rig.turn()
    rig.backup_folder.folder.rename(tmp_path / "aside")
    rig.raft.apply(1)
    await rig.turn()
    assert rig.kept() == [53]
    assert rig.mark().folders == ("a", "b", "c")


async def test_an_unreadable_owner_file_is_a_failure_and_nothing_is_written(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old = await lived(tmp_path)
    (old.backup_folder.folder / OWNER_FILE).write_bytes(b"{")
    before = old.files()
    new = Rig(tmp_path, 60, "abc")
    new.raft.is_leader = True
    new.raft.apply(1)
    await new.turn()
    await new.turn()
    assert new.files() == before
    assert new.backup_scheduler.counts["backups_failed"] == 1
    assert "unreadable" in caplog.text


async def test_the_objects_of_another_incarnation_stay_in_the_store(tmp_path: Path) -> None:
    store = ObjectStoreFolder(f"{STORE}/{CLUSTER.hex()}")
    await lived(tmp_path / "old", store=STORE)
    before = store.sizes()
    assert OWNER_FILE in before
    new = Rig(tmp_path / "new", 5, "xyz", STORE, keep=1)
    new.raft.is_leader = True
    await new.turn()
    new.raft.apply(100)
    await new.sent()
    await new.turn()
    assert store.sizes() == before
    assert new.refused == 1
    assert new.backup_scheduler.counts["backups_written"] == 1, "its own folder is its own"
    fsspec.filesystem("memory").mv(f"/bucket/{CLUSTER.hex()}", "/bucket/aside", recursive=True)
    new.raft.apply(1)
    await new.sent()
    assert new.refused == 0
    assert {name.split("-")[0] for name in store.sizes()} == {OWNER_FILE, "full", "log"}


async def test_an_unclaimed_store_that_is_ahead_of_the_log_is_refused(tmp_path: Path) -> None:
    store = ObjectStoreFolder(f"{STORE}/{CLUSTER.hex()}")
    await lived(tmp_path / "old", store=STORE)
    store.remove([OWNER_FILE])
    before = store.sizes()
    new = Rig(tmp_path / "new", 50, "xyz", STORE)
    await new.sent()
    assert store.sizes() == before
    again = Rig(tmp_path / "again", 51, "abc", STORE)
    await again.sent()
    assert again.refused == 0
    assert OWNER_FILE in store.sizes()


async def test_a_slow_store_does_not_block_log_archiving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "RETRY_S", 0.0)
    begun, goes_on = threading.Event(), threading.Event()
    put = ObjectStoreFolder.put

    def slow_put(self: ObjectStoreFolder, path: Path, name: str) -> None:
        begun.set()
        assert goes_on.wait(60)
        put(self, path, name)

    monkeypatch.setattr(ObjectStoreFolder, "put", slow_put)
    rig = Rig(tmp_path, 1, "abc", STORE)
    rig.raft.is_leader = True
    try:
        rig.raft.apply(2)
        await rig.turn()  # archives the log and starts the upload
        assert await asyncio.to_thread(begun.wait, 60)
        for _ in range(3):
            rig.raft.apply(2)
            await rig.turn()
        assert rig.backup_scheduler._is_uploading()
        assert rig.kept() == list(range(2, 10))
        assert len(rig.backup_folder.full_backups()) == 1, "nor for ever the first whole backup"
    finally:
        goes_on.set()
    assert rig.backup_scheduler._upload_task is not None
    await rig.backup_scheduler._upload_task
    await rig.sent()
    assert len(ObjectStoreFolder(f"{STORE}/{CLUSTER.hex()}").sizes()) > 2
    await rig.backup_scheduler.on_stop()


REMOTE = "remote://alice:PASSWORD@host/backups"


class LibraryError(Exception):
    """An error whose repr shows the request's headers, as aiohttp's errors do."""

    def __repr__(self) -> str:
        return "LibraryError(headers={'Authorization': 'Basic YWxpY2U6UEFTU1dPUkQ='})"


class Remote(MemoryFileSystem):  # type: ignore[misc]
    """A file system that connects on creation and, like sftp://, never reconnects."""

    protocol = "remote"
    is_up = False
    connections: ClassVar[list[Remote]] = []

    def __init__(self, **options: object) -> None:
        assert threading.current_thread().daemon, "the loop, or a node that stops, would wait"
        if not self.is_up:
            raise LibraryError(f"{REMOTE} timed out")
        super().__init__(**options)
        self.is_open = True
        self.connections.append(self)

    def ls(self, path: str, detail: bool = True, **options: object) -> Any:
        assert threading.current_thread().daemon
        if not self.is_open:
            raise OSError("Socket is closed")
        return super().ls(path, detail, **options)


async def test_a_store_outage_is_counted_logged_and_retried(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fsspec.register_implementation("remote", Remote, clobber=True)
    rig = Rig(tmp_path, 1, "abc", REMOTE)
    rig.raft.apply(1)
    await rig.sent()
    await rig.sent()
    assert rig.backup_scheduler.counts["backup_store_failures"] == 2
    assert caplog.text.count("remote://(hidden)@host/backups timed out") == 1
    assert "PASSWORD" not in caplog.text and "Basic" not in caplog.text
    Remote.is_up = True
    await rig.sent()
    assert rig.backup_scheduler.gauges()["quorate_backup_store_files_sent"] == 1
    Remote.connections[-1].is_open = False
    rig.raft.apply(1)
    await rig.sent()
    await rig.sent()
    assert rig.backup_scheduler.counts["backup_store_failures"] == 3
    assert rig.backup_scheduler.gauges()["quorate_backup_store_files_sent"] == 2


async def test_a_written_backup_passes_verification(tmp_path: Path) -> None:
    rig = await lived(tmp_path)
    (full,) = rig.backup_folder.full_backups()
    with open_backup_file(full.path) as bundle:
        bundle.check()
        assert bundle.manifest.index == full.index


def test_the_log_archive_starts_a_new_file_when_its_folder_is_gone(tmp_path: Path) -> None:
    log = LogArchiveWriter(tmp_path / "shelf")
    log.append([(1, 7, b"entry")])
    (tmp_path / "shelf").rename(tmp_path / "aside")
    log.append([(2, 7, b"entry")])
    (file,) = archived_log_files(tmp_path / "shelf")
    assert [index for index, _, _ in read_entries(file.path)] == [2]


async def test_a_failover_starts_a_new_folder_that_only_the_founders_own(tmp_path: Path) -> None:
    rig = await lived(tmp_path)
    before, new = rig.files(), Path(f"{rig.backup_folder.folder}-g1")
    rig.raft.consensus.term = 10**10  # The node has voted, and still knows the old members.
    rig.raft.apply(2)
    await rig.turn()
    assert not new.exists()
    rig.raft.known, rig.raft.state.epoch, rig.raft.is_leader = {"c"}, 10**10 + 1, True
    await rig.turn()
    await rig.backup_scheduler.on_stop()
    assert rig.files() == before
    assert '"folders":["c"]' in (new / "life.json").read_text()
    assert len([*new.glob("full-*.tar")]) == 1


async def test_a_new_leader_leaves_a_backup_to_the_node_that_has_begun_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses = {"former leader": SnapshotStatus(is_paused=True, is_backing_up=True)}
    name = "cluster.actors.maintenance.backup_scheduler.snapshot_statuses"
    monkeypatch.setattr(name, lambda consensus: statuses)
    rig = Rig(tmp_path, 1, "abc")
    rig.raft.is_leader = True
    await rig.turn()
    assert not rig.backup_folder.full_backups()
    statuses.clear()  # That node has crashed.
    await asyncio.sleep(3)
    await rig.turn()
    assert len(rig.backup_folder.full_backups()) == 1


async def test_an_interim_snapshot_waits_until_its_entries_are_archived(tmp_path: Path) -> None:
    rig = Rig(tmp_path, 1, "abc")
    rig.raft.apply(5)
    waiting = asyncio.create_task(rig.raft.until_archived())
    await asyncio.sleep(0)
    assert not waiting.done()
    await rig.turn()
    rig.raft.apply(1)
    await waiting
    assert rig.kept() == [2, 3, 4, 5, 6]
    await rig.backup_scheduler.on_stop()
