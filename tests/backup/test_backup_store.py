"""Tests uploading backups and archived log to an object store, pruning them and fetching them."""

import errno
import json
import os
import resource
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from cluster.backup import BackupError
from cluster.backup import object_store as store_module
from cluster.backup.__main__ import main
from cluster.backup.atomic_files import replace_file, temporary_name
from cluster.backup.layout_and_retention import OWNER_FILE, BackupFolder
from cluster.backup.log_archive import LogArchiveWriter, read_entries
from cluster.backup.object_store import (
    BackupUploader,
    ObjectStoreFolder,
    fetch_archived_log,
    local_copy,
)

ADDRESS = "memory://bucket/c1"


@pytest.fixture
def store() -> Iterator[ObjectStoreFolder]:
    yield ObjectStoreFolder(ADDRESS)
    fsspec.filesystem("memory").store.clear()


def full(backup_folder: BackupFolder, index: int) -> None:
    backup_folder.folder.mkdir(parents=True, exist_ok=True)
    backup_folder.path_for(index, index * 1000).write_bytes(b"whole %d" % index)


def keep(log: LogArchiveWriter, *indexes: int) -> None:
    log.append([(index, 7, b"entry") for index in indexes])


def firsts(names: Iterable[str]) -> list[str]:
    """Returns the two numbers in each object's name without leading zeros, sorted."""
    numbers = ([part.lstrip("0") for part in name.split("-")[1:3]] for name in names)
    return sorted("-".join(each) for each in numbers)


def test_what_is_new_is_sent_once(store: ObjectStoreFolder, tmp_path: Path) -> None:
    backup_folder, log, copies = (
        BackupFolder(tmp_path, "c1"),
        LogArchiveWriter(tmp_path / "c1"),
        BackupUploader(store),
    )
    full(backup_folder, 5)
    keep(log, 6, 7)
    (backup_folder.folder / "notes.txt").write_text("mine")
    copies.send(backup_folder.folder)
    copies.send(backup_folder.folder)
    assert copies.sent_total == 2
    assert copies.newest == (5, 5000)
    assert firsts(store.sizes()) == ["5-5000.tar", "6-7"]


def test_a_file_that_has_grown_and_an_object_that_was_cut_off_are_sent_again(
    store: ObjectStoreFolder, tmp_path: Path
) -> None:
    backup_folder, log, copies = (
        BackupFolder(tmp_path, "c1"),
        LogArchiveWriter(tmp_path / "c1"),
        BackupUploader(store),
    )
    full(backup_folder, 5)
    keep(log, 6)
    copies.send(backup_folder.folder)
    (name,) = [name for name in store.sizes() if name.startswith("full")]
    fsspec.filesystem("memory").pipe_file(f"/bucket/c1/{name}", b"who")
    keep(log, 7)
    copies.send(backup_folder.folder)
    assert store.sizes()[name] == len(b"whole 5")
    assert firsts(store.sizes()) == ["5-5000.tar", "6-6", "6-7"]


def test_log_files_of_earlier_processes_are_uploaded(
    store: ObjectStoreFolder, tmp_path: Path
) -> None:
    keep(LogArchiveWriter(tmp_path), 1, 2)
    keep(LogArchiveWriter(tmp_path), 2, 3)
    BackupUploader(store).send(tmp_path)
    assert firsts(store.sizes()) == ["1-2", "2-3"]


def test_pruning_removes_old_backups_and_the_log_that_only_they_need(
    store: ObjectStoreFolder, tmp_path: Path
) -> None:
    backup_folder, copies = BackupFolder(tmp_path, "c1"), BackupUploader(store)
    for index in (10, 20, 30):
        full(backup_folder, index)
        log = LogArchiveWriter(backup_folder.folder)
        keep(log, index - 1, index)
        keep(log, index + 1)
        log.close()
    copies.send(backup_folder.folder)
    copies.prune(backup_folder.folder, 2, leads=False)
    assert len(store.sizes()) == 6
    assert [one.index for one in backup_folder.full_backups()] == [20, 30]
    copies.prune(backup_folder.folder, 2, leads=True)
    assert firsts(store.sizes()) == ["19-21", "20-20000.tar", "29-31", "30-30000.tar"]
    copies.send(backup_folder.folder)
    assert len(store.sizes()) == 4


def test_backups_and_their_local_copies_are_private_to_the_owner(tmp_path: Path) -> None:
    """Backups contain payloads."""
    backup_folder = BackupFolder(tmp_path, "c1")
    backup_folder.folder.mkdir()
    path = backup_folder.path_for(5, 5000)
    replace_file(path, [b"whole 5"])
    BackupUploader(ObjectStoreFolder(f"file://{tmp_path}/there")).send(backup_folder.folder)
    (copy,) = (tmp_path / "there").iterdir()
    assert copy.read_bytes() == path.read_bytes() == b"whole 5"
    assert [stat.S_IMODE(each.stat().st_mode) for each in (path, copy)] == [0o600, 0o600]


def test_the_owner_file_is_replaced_atomically(tmp_path: Path) -> None:
    """A partly written owner file would match no cluster, and backups would stop."""
    store = ObjectStoreFolder(f"file://{tmp_path}/there")
    store.put_mark(b"first")
    path = tmp_path / "there" / OWNER_FILE
    with path.open("rb") as before:
        store.put_mark(b"second")
        assert before.read() == b"first"
    assert store.mark() == b"second"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def broken_off(*_: object) -> Iterator[bytes]:
    yield b"who"
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_write_that_fails_leaves_nothing_and_a_killed_one_is_cleared_away(tmp_path: Path) -> None:
    backup_folder = BackupFolder(tmp_path, "c1")
    backup_folder.prepare()
    for _ in range(2):
        with pytest.raises(OSError, match="No space"):
            replace_file(backup_folder.path_for(5, 5000), broken_off())
    assert list(backup_folder.folder.iterdir()) == []
    killed, writing = (
        backup_folder.folder / name for name in ("full-1.tar.part", "full-2.tar.part")
    )
    killed.touch()
    os.utime(killed, (0, 0))
    writing.touch()
    backup_folder.prepare()
    assert list(backup_folder.folder.iterdir()) == [writing], "another node may be at it"


class Sftp(MemoryFileSystem):  # type: ignore[misc]
    """A fake SFTP server that writes files in place, and breaks off in the first upload."""

    protocol = ("sftp", "ssh")
    cachable = False
    breaks = True

    def put_file(self, lpath: str, rpath: str, **options: object) -> None:
        self.pipe_file(rpath, b"who")
        if self.breaks:
            self.breaks = False
            raise ConnectionError
        super().put_file(lpath, rpath, **options)


class OldSftp(Sftp):
    """An SFTP server that cannot rename onto an existing file."""

    breaks = False

    def mv(self, path1: str, path2: str, **options: object) -> None:
        raise OSError("operation unsupported")

    @property
    def ftp(self) -> OldSftp:
        return self

    def rename(self, old: str, new: str) -> None:
        assert not self.exists(new)
        super().mv(old, new)


def test_a_server_that_renames_to_free_names_only_is_enough(
    store: ObjectStoreFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fsspec, "url_to_fs", lambda *_, **__: (OldSftp(), "/bucket/c1"))
    store, source = ObjectStoreFolder(ADDRESS), tmp_path / "x"
    for text in ("one", "three"):
        source.write_text(text)
        store.put(source, "x")
    assert store.sizes() == {"x": 5}


@pytest.mark.parametrize("kind", ["file", "sftp"])
def test_half_an_upload_is_no_backup(
    kind: str, store: ObjectStoreFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With only one backup to keep, pruning would otherwise delete the last good one."""
    backup_folder = BackupFolder(tmp_path, "c1")
    full(backup_folder, 5)
    if kind == "file":
        store = ObjectStoreFolder(f"file://{tmp_path}/there")
        BackupUploader(store).send(backup_folder.folder)
    else:
        BackupUploader(store).send(backup_folder.folder)
        monkeypatch.setattr(fsspec, "url_to_fs", lambda *_, **__: (Sftp(), "/bucket/c1"))
        store = ObjectStoreFolder(ADDRESS)
    full(backup_folder, 6)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (3, limits[1]))  # simulates a full disk
    try:
        with pytest.raises(OSError):
            BackupUploader(store).send(backup_folder.folder)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    BackupUploader(store).prune(backup_folder.folder, 1, leads=True)
    assert "5-5000.tar" in firsts(store.sizes())
    BackupUploader(store).send(backup_folder.folder)
    BackupUploader(store).prune(backup_folder.folder, 1, leads=True)
    assert firsts(store.sizes()) == ["6-6000.tar"]


def test_a_backup_that_is_finished_meanwhile_breaks_no_sending(
    store: ObjectStoreFolder, tmp_path: Path
) -> None:
    full(BackupFolder(tmp_path, "c1"), 5)
    (tmp_path / "c1" / temporary_name("full-6.tar")).symlink_to("moved")  # listed, but gone
    BackupUploader(store).send(tmp_path / "c1")
    assert firsts(store.sizes()) == ["5-5000.tar"]


def test_what_another_node_clears_away_meanwhile_breaks_no_sending(
    store: ObjectStoreFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes share the folder, and any of them may prune it."""
    backup_folder, put, read = BackupFolder(tmp_path, "c1"), store.put, store_module.last_index
    backup_folder.folder.mkdir()
    for index in (5, 6, 7):
        backup_folder.path_for(index, 5000).write_bytes(b"whole")
    log = backup_folder.folder / f"log-{1:020d}-{'a' * 16}.kept"
    log.write_bytes(b"")

    def meanwhile(path: Path) -> int:
        path.unlink()
        return read(path)

    def put_slowly(path: Path, name: str) -> None:
        backup_folder.path_for(6, 5000).unlink(missing_ok=True)
        put(path, name)

    monkeypatch.setattr(store_module, "last_index", meanwhile)
    monkeypatch.setattr(store, "put", put_slowly)
    copies = BackupUploader(store)
    copies.send(backup_folder.folder)
    assert [int(name.split("-")[1]) for name in sorted(store.sizes())] == [5, 7]
    assert copies.sent_total == 2


def test_pruning_removes_old_partial_uploads(store: ObjectStoreFolder, tmp_path: Path) -> None:
    backup_folder = BackupFolder(tmp_path, "c1")
    full(backup_folder, 6)
    for index in (5, 7):
        left = temporary_name(backup_folder.path_for(index, index * 1000).name)
        fsspec.filesystem("memory").pipe_file(f"/bucket/c1/{left}", b"who")
    BackupUploader(store).send(backup_folder.folder)
    BackupUploader(store).prune(backup_folder.folder, 1, leads=True)
    assert [name[:25].lstrip("ful-0") for name in sorted(store.sizes())] == ["6", "7"]


def test_too_few_backups_leave_everything(store: ObjectStoreFolder, tmp_path: Path) -> None:
    backup_folder, copies = BackupFolder(tmp_path, "c1"), BackupUploader(store)
    keep(LogArchiveWriter(backup_folder.folder), 1)
    full(backup_folder, 10)
    copies.send(backup_folder.folder)
    copies.prune(backup_folder.folder, 2, leads=True)
    assert len(store.sizes()) == 2


def test_what_is_fetched_is_what_was_sent(store: ObjectStoreFolder, tmp_path: Path) -> None:
    backup_folder, log = BackupFolder(tmp_path, "c1"), LogArchiveWriter(tmp_path / "c1")
    full(backup_folder, 5)
    keep(log, 4, 5)
    log.close()
    keep(log, 6, 7)
    BackupUploader(store).send(backup_folder.folder)
    (name,) = [name for name in store.sizes() if name.startswith("full")]
    there = tmp_path / "there"
    there.mkdir()
    assert local_copy(f"{ADDRESS}/{name}", there).read_bytes() == b"whole 5"
    (path,) = fetch_archived_log(ADDRESS, there, 5).glob("*.kept")
    assert [index for index, _, _ in read_entries(path)] == [6, 7]


def test_what_cannot_be_reached_is_said_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(BackupError, match="nosuch"):
        ObjectStoreFolder("nosuch://bucket")
    with pytest.raises(BackupError, match="cannot be read"):
        local_copy(f"{ADDRESS}/full-1.tar", tmp_path)
    assert main(["verify", "nosuch://bucket/full.tar"]) == 1
    assert main(["list", str(tmp_path / "nowhere")]) == 1
    assert capsys.readouterr().err.count("\n") == 2


def test_a_folder_is_listed_oldest_first(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for index in (20, 10):
        full(BackupFolder(tmp_path, "c1"), index)
    assert main(["list", str(tmp_path / "c1")]) == 0
    told = json.loads(capsys.readouterr().out)
    assert [one["index"] for one in told] == [10, 20]
    assert told[0]["at"].startswith(str(tmp_path / "c1" / "full-"))


def test_the_folder_of_all_clusters_is_listed_too(
    store: ObjectStoreFolder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for cluster, index in (("c2", 5), ("c1", 20), ("c1", 10)):
        full(BackupFolder(tmp_path, cluster), index)
    BackupUploader(store).send(tmp_path / "c1")
    BackupUploader(ObjectStoreFolder("memory://bucket/c2")).send(tmp_path / "c2")
    for place in (str(tmp_path), "memory://bucket", "memory://bucket/"):
        assert main(["list", place]) == 0
        told = json.loads(capsys.readouterr().out)
        assert [one["index"] for one in told] == [10, 20, 5]
        assert told[2]["at"].startswith(place.rstrip("/") + "/c2/full-")
        assert local_copy(told[2]["at"], tmp_path).read_bytes() == b"whole 5"
