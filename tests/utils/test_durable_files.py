"""Tests that files survive a power failure once they have been reported as written."""

import errno
import io
import os
import tarfile
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import aiohttp
import pytest

from cluster.backup.layout_and_retention import BackupFolder
from cluster.backup.log_archive import LogArchiveWriter, read_entries
from cluster.backup.object_store import ObjectStoreFolder
from cluster.history import corruption_recovery as damage
from cluster.history.sqlite_store import HistoryDatabase as HistoryStore
from quorate.cli import main
from quorate.clients.resources.backups import Backups
from quorate.clients.resources.debug import DebugBundles
from quorate.clients.transport import Transport
from quorate.clients.upload_file_to_url import upload
from quorate.system.disk_sync import sync_file
from quorate.utils.atomic_files import AtomicFile, sync_folder


class Disk:
    """Records the contents of each file and folder at the time of its last sync."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._names: dict[int, dict[str, int]] = {}  # by inode
        self._contents: dict[int, bytes] = {}
        for name in ("fsync", "fdatasync"):
            monkeypatch.setattr(os, name, self._noting(getattr(os, name)))

    def _noting(self, sync: Callable[[int], None]) -> Callable[[int], None]:
        def noted(descriptor: int) -> None:
            sync(descriptor)
            inode, path = os.fstat(descriptor).st_ino, Path(f"/proc/self/fd/{descriptor}")
            if path.is_dir():
                found = path.resolve().iterdir()
                self._names[inode] = {each.name: each.lstat().st_ino for each in found}
            else:
                self._contents[inode] = path.read_bytes()

        return noted

    def left_of(self, path: Path, root: Path) -> bytes | None:
        """Returns the contents of `path` after a power failure, assuming that `root` survives."""
        inode: int | None = root.stat().st_ino
        for part in path.relative_to(root).parts:
            inode = self._names.get(inode or 0, {}).get(part)
        return None if inode is None else self._contents.get(inode, b"")


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(monkeypatch)


def empty_backup() -> bytes:
    with io.BytesIO() as out:
        with tarfile.open(fileobj=out, mode="w") as tar:
            manifest = b'{"index": 7, "parts": {}}'
            entry = tarfile.TarInfo("manifest.json")
            entry.size = len(manifest)
            tar.addfile(entry, io.BytesIO(manifest))
        return out.getvalue()


async def test_a_saved_backup_is_durable(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = empty_backup()

    async def pieces(*_: object) -> AsyncIterator[bytes]:
        yield data

    monkeypatch.setattr(Backups, "_chunks", pieces)
    target = tmp_path / "x.tar"
    target.write_bytes(b"the one before")
    assert (await Backups(Transport(["http://127.0.0.1:1"])).save(target))["index"] == 7
    assert disk.left_of(target, tmp_path) == data
    assert [path.name for path in tmp_path.iterdir()] == ["x.tar"]


async def test_a_backup_uploaded_to_a_file_url_is_durable(disk: Disk, tmp_path: Path) -> None:
    source, target = tmp_path / "from", tmp_path / "to"
    source.write_bytes(b"abc")
    async with aiohttp.ClientSession() as session:
        await upload(session, source, f"file://{target}")
    assert disk.left_of(target, tmp_path) == b"abc"
    assert target.stat().st_mode & 0o777 == 0o600


async def test_a_debug_bundle_is_durable(disk: Disk, tmp_path: Path) -> None:
    transport = Transport(["http://127.0.0.1:1"])
    await DebugBundles(transport).save(tmp_path / "bundle.tgz")
    await transport.close()
    left = disk.left_of(tmp_path / "bundle.tgz", tmp_path)
    assert left == (tmp_path / "bundle.tgz").read_bytes()


def test_the_key_of_a_certificate_authority_is_durable(disk: Disk, tmp_path: Path) -> None:
    folder = tmp_path / "new" / "tls"
    assert main(["tls", "ca", "--out", str(folder)]) == 0
    for name in ("ca.key", "ca.crt"):
        assert disk.left_of(folder / name, tmp_path) == (folder / name).read_bytes() != b""


def test_the_log_archive_is_durable_in_a_new_folder(disk: Disk, tmp_path: Path) -> None:
    kept = LogArchiveWriter(tmp_path / "backups" / "c1", "0" * 16)
    kept.append([(5, 1, b"entry")])
    (path,) = (tmp_path / "backups" / "c1").iterdir()
    left = disk.left_of(path, tmp_path)
    assert left.endswith(b"entry")  # The sync marker after the entry may be lost.
    assert path.read_bytes().startswith(left)
    kept.close()
    assert list(read_entries(path)) == [(5, 1, b"entry")]


def test_a_folder_that_a_killed_process_created_becomes_durable(disk: Disk, tmp_path: Path) -> None:
    backup_folder = BackupFolder(tmp_path, "c1")
    backup_folder.folder.mkdir()
    backup_folder.put_mark(b"ours")
    assert disk.left_of(backup_folder.folder / "life.json", tmp_path) == b"ours"


def test_a_file_put_into_a_local_backup_store_is_durable(disk: Disk, tmp_path: Path) -> None:
    (tmp_path / "full").write_bytes(b"abc")
    ObjectStoreFolder(f"file://{tmp_path}/second/c1").put(tmp_path / "full", "full")
    assert disk.left_of(tmp_path / "second" / "c1" / "full", tmp_path) == b"abc"


def test_a_damaged_chunk_is_on_disk_before_the_history_lets_go_of_it(
    disk: Disk, tmp_path: Path
) -> None:
    store = HistoryStore(tmp_path / "history.sqlite")
    store.db.execute(
        "INSERT INTO chunk (id, band, first_id, last_id, finished_ms, statuses, rows, first_index,"
        " last_index) VALUES (7, 0, 1, 1, 5, 1, x'00ff', 3, 4)"
    )
    damage.quarantine_chunk(store.db, tmp_path / "history.sqlite", 7)
    store.close()
    aside = tmp_path / "history.sqlite.damaged-chunk-7"
    assert disk.left_of(aside, tmp_path) == b"\x00\xff"


def test_a_file_that_is_given_up_leaves_nothing_and_keeps_the_one_before(tmp_path: Path) -> None:
    target = tmp_path / "x"
    target.write_bytes(b"before")
    with pytest.raises(ValueError, match="no more"), AtomicFile(target) as new:
        new.file.write(b"half")
        raise ValueError("no more")
    assert [path.name for path in tmp_path.iterdir()] == ["x"]
    assert target.read_bytes() == b"before"


def test_a_mount_that_cannot_sync_folders_takes_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(descriptor: int) -> None:
        raise OSError(next(errors), "refused")

    errors = iter([22, 5])
    monkeypatch.setattr(os, "fsync", refuse)
    sync_folder(tmp_path)
    with pytest.raises(OSError, match="refused"):
        sync_folder(tmp_path)


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.EIO])
def test_only_an_unsupported_full_sync_falls_back_to_fsync(
    monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    synced: list[int] = []
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", Mock(side_effect=OSError(code, os.strerror(code))))
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError) if code == errno.EIO else nullcontext():
        sync_file(7)
    assert synced == ([] if code == errno.EIO else [7])
