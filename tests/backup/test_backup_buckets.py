"""Tests that backups never create a bucket, which `s3fs` and others do when asked for a folder."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from cluster.backup import BackupError
from cluster.backup.__main__ import main
from cluster.backup.layout_and_retention import OWNER_FILE, BackupFolder
from cluster.backup.object_store import BackupUploader, ObjectStoreFolder


class Buckets(MemoryFileSystem):  # type: ignore[misc]
    """A fake object store. Paths begin with a bucket, and a file needs its bucket but no folder."""

    protocol = "bucket"
    root_marker = ""
    cachable = False
    buckets: ClassVar[set[str]] = set()
    made: ClassVar[list[str]] = []

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return path.removeprefix("bucket://").strip("/")

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        self.made.append(path)
        self.buckets.add(path.partition("/")[0])

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        self.mkdir(path)

    def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
        self._require_bucket(path)
        self.store[path] = value  # type: ignore[assignment]

    def put_file(self, lpath: str, rpath: str, **options: Any) -> None:
        self.pipe_file(rpath, Path(lpath).read_bytes())

    def cat_file(self, path: str, **options: Any) -> bytes:
        self._require_bucket(path)
        if path not in self.store:
            raise FileNotFoundError(path)
        return self.store[path]  # type: ignore[return-value]

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        self._require_bucket(path)
        names = [name for name in self.store if name.startswith(path + "/")]
        if not names:
            raise FileNotFoundError(path)
        return [{"name": name, "size": len(self.store[name])} for name in names]  # type: ignore[arg-type]

    def _require_bucket(self, path: str) -> None:
        if path.partition("/")[0] not in self.buckets:
            raise FileNotFoundError("The specified bucket does not exist")


@pytest.fixture(autouse=True)
def one_bucket() -> Iterator[None]:
    fsspec.register_implementation("bucket", Buckets, clobber=True)
    Buckets.buckets, Buckets.made, Buckets.store = {"right"}, [], {}
    yield


def shelf_with_a_backup(folder: Path) -> BackupFolder:
    backup_folder = BackupFolder(folder, "c1")
    backup_folder.folder.mkdir()
    backup_folder.path_for(5, 5000).write_bytes(b"whole 5")
    return backup_folder


def test_what_is_sent_into_a_bucket_needs_no_folder(tmp_path: Path) -> None:
    store = ObjectStoreFolder("bucket://right/quorate/c1")
    store.put_mark(b"{}")
    BackupUploader(store).send(shelf_with_a_backup(tmp_path).folder)
    assert store.mark() == b"{}"
    assert sorted(store.sizes()) == [f"full-{5:020d}-{5000:014d}.tar", OWNER_FILE]
    assert Buckets.made == []


def test_a_misspelt_bucket_is_named_and_never_made(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store = ObjectStoreFolder("bucket://wrong/quorate/c1")
    assert (store.mark(), store.sizes()) == (None, {})
    for write in (
        lambda: store.put_mark(b"{}"),
        lambda: BackupUploader(store).send(shelf_with_a_backup(tmp_path).folder),
    ):
        with pytest.raises(BackupError, match="there is no bucket 'wrong'"):
            write()
    assert main(["list", "bucket://wrong/quorate"]) == 1
    assert "bucket does not exist" in capsys.readouterr().err
    assert (Buckets.made, Buckets.buckets, Buckets.store) == ([], {"right"}, {})


def test_a_missing_local_file_is_not_reported_as_a_missing_bucket(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match="gone"):
        ObjectStoreFolder("bucket://right/quorate").put(tmp_path / "gone", "x")


@pytest.mark.parametrize("size", [1 << 20, 500 << 20, 1 << 40])
def test_uploads_to_s3_use_bounded_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    """s3fs buffers `chunksize` times `max_concurrency` bytes, which is 500 MiB by default."""
    told: dict[str, int] = {}
    monkeypatch.setattr(Buckets, "protocol", ("s3", "bucket"))
    monkeypatch.setattr(Buckets, "put_file", lambda files, path, target, **said: told.update(said))
    with (tmp_path / "full.tar").open("wb") as file:
        file.truncate(size)
    ObjectStoreFolder("bucket://right/c1").put(tmp_path / "full.tar", "full.tar")
    assert size <= told["chunksize"] * 10_000
    assert told["chunksize"] * told["max_concurrency"] <= max(32 << 20, size // 4_000)
