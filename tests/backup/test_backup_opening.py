"""Tests that a renamed, compressed or repacked backup is still read, or gets a clear error."""

import bz2
import errno
import gzip
import json
import lzma
import shutil
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import fsspec
import pytest
from backup_rig import FLAGS, replayed, write_backup

from cluster.backup import BackupError, open_backup_file
from cluster.backup.__main__ import main
from quorate import Client
from quorate.cli import main as quorate
from quorate.testing import local_node

pytestmark = pytest.mark.usefixtures("forked")


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    path = tmp_path / "b.tar"
    write_backup(path, replayed(3), 30)
    return path


def compressed(compress: Callable[[bytes], bytes]) -> Callable[[Path, Path], object]:
    return lambda backup, odd: odd.write_bytes(compress(backup.read_bytes()))


def zipped(backup: Path, odd: Path) -> None:
    with zipfile.ZipFile(odd, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("__MACOSX/._b.tar", "of a desktop")
        archive.write(backup, "copies/b.tar")


def packed_again(backup: Path, odd: Path) -> None:
    with tarfile.open(odd, "w:gz") as archive:
        archive.add(backup, "b.tar")


def unpacked(backup: Path, odd: Path) -> None:
    shutil.unpack_archive(backup, odd)


def unpacked_and_packed(backup: Path, odd: Path) -> None:
    """Repacks the parts with other paths and in another order."""
    unpacked(backup, backup.parent / "parts")
    with tarfile.open(odd, "w") as archive:
        for name in ("state.snap", "manifest.json"):
            archive.add(backup.parent / "parts" / name, f"./parts/{name}")
    shutil.rmtree(backup.parent / "parts")


ODD = {
    "b (1).tar": shutil.copy,
    "b.txt": shutil.copy,
    "b.tar.gz": compressed(gzip.compress),
    "b.tar.bz2": compressed(bz2.compress),
    "b.tar.xz": compressed(lzma.compress),
    "b.zip": zipped,
    "b.tgz": packed_again,
    "b": unpacked,
    "parts.tar": unpacked_and_packed,
}


@pytest.mark.parametrize("name", ODD)
def test_a_renamed_compressed_or_repacked_backup_is_read(
    name: str, backup: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    odd = tmp_path / "odd" / name
    odd.parent.mkdir()
    ODD[name](backup, odd)
    with open_backup_file(odd) as bundle:
        bundle.check()
        assert bundle.manifest.index == 30
    assert main(["verify", str(odd)]) == 0
    assert json.loads(capsys.readouterr().out)["jobs"] == 9
    assert main(["list", str(odd.parent)]) == 0
    (found,) = json.loads(capsys.readouterr().out)
    assert (found["at"], found["index"]) == (str(odd), 30)
    assert found["created_at"] == "1970-01-01T00:00:01.000Z"
    data = tmp_path / "data"
    assert main(["restore", str(odd), "--", *FLAGS, "--data", str(data)]) == 0
    assert (data / "identity.json").exists()


def test_compressed_backups_in_an_object_store_are_listed_and_read(
    backup: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = fsspec.filesystem("memory")
    compressed(gzip.compress)(backup, tmp_path / "x")
    files.pipe_file("/mine/monday.tar.gz", (tmp_path / "x").read_bytes())
    files.pipe_file("/mine/notes.txt", b"milk")
    try:
        assert main(["list", "memory://mine"]) == 0
        (found,) = json.loads(capsys.readouterr().out)
        assert (found["at"], found["index"]) == ("memory://mine/monday.tar.gz", 30)
        assert main(["verify", found["at"]]) == 0
    finally:
        files.store.clear()


def cut(data: bytes) -> bytes:
    return gzip.compress(data)[:-100]


def rotten(data: bytes) -> bytes:
    packed = bytearray(gzip.compress(data))
    packed[-6] ^= 1
    return bytes(packed)


@pytest.mark.parametrize(
    ("made", "why"),
    [
        (cut, "damaged or cut off"),
        (rotten, "damaged or cut off"),
        (lambda _: b"", "it is empty; copy it again"),
        (lambda _: b"<!doctype html>", "web page"),
        (lambda _: b"\x28\xb5\x2f\xfd...", "zstd"),
        (lambda _: b"QRTKEPT1...", "archived log"),
        (lambda _: b"QRTSNAP1...", "a node's snapshot"),
    ],
)
def test_what_is_wrong_is_named(made: Callable[[bytes], bytes], why: str, backup: Path) -> None:
    odd = backup.with_name("odd.tar")
    odd.write_bytes(made(backup.read_bytes()))
    with pytest.raises(BackupError, match=why) as caught:
        open_backup_file(odd)
    assert str(odd) in str(caught.value), "and not a temporary file's name"


def test_of_two_backups_in_an_archive_one_has_to_be_chosen(backup: Path, tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "all.zip", "w") as archive:
        archive.write(backup, "b.tar")
        archive.write(backup, "c.tar")
    with pytest.raises(BackupError, match=r"has 2 files in it \(b.tar, c.tar\): unpack it"):
        open_backup_file(tmp_path / "all.zip")


def test_list_warns_only_about_broken_files_named_like_backups(
    backup: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "broken.tar.gz").write_bytes(cut(backup.read_bytes())[:40])
    (tmp_path / "notes.txt").write_text("milk")
    assert main(["list", str(tmp_path)]) == 0
    told = capsys.readouterr()
    assert [one["at"] for one in json.loads(told.out)] == [str(backup)]
    assert "broken.tar.gz is not a backup" in told.err and "notes" not in told.err


@pytest.mark.real
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["list", "{}"], "CREATED_AT                INDEX  BYTES"),
        (["verify", "{}/b.tar"], "a valid backup taken at 1970-01-01T00:00:01.000Z, log index 30"),
        (
            ["restore", "{}/b.tar", "--", *FLAGS, "--data", "{}/d"],
            "backup taken at 1970-01-01T00:00:01.000Z\n"
            "the last applied log entry is from 1970-01-01T00:00:03",
        ),
    ],
)
def test_people_at_a_terminal_read_text(
    words: list[str],
    said: str,
    backup: Path,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("QUORATE_JSON", "0")
    assert quorate(["backup", *(word.format(backup.parent) for word in words)]) == 0
    assert said in capfd.readouterr().out


@pytest.mark.real
def test_the_text_of_a_restore_has_the_digest_to_compare(
    backup: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    def restore(form: str) -> str:
        data = backup.parent / form.strip("-")
        assert (
            quorate(["backup", "restore", str(backup), form, "--", *FLAGS, f"--data={data}"]) == 0
        )
        return capfd.readouterr().out

    assert f"index 30, digest {json.loads(restore('--json'))['digest']}:" in restore("--no-json")


@pytest.mark.real
async def test_a_backup_whose_history_is_empty_arrives_whole(tmp_path: Path) -> None:
    """The first backup that a new user takes has an empty history."""
    async with local_node() as url, Client(url) as client:
        await client.backups.save(tmp_path / "first.tar", history=True)
    with open_backup_file(tmp_path / "first.tar") as bundle:
        bundle.check()


def test_a_missing_temporary_folder_is_not_blamed_on_the_backup(
    backup: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with pytest.raises(BackupError, match=r"no temporary folder.*missing.*set TMPDIR"):
        open_backup_file(backup)


def test_a_read_error_is_not_blamed_on_the_contents_of_the_backup(
    backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreadable(data: bytes) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("cluster.backup.open_compressed_backup.decode_manifest", unreadable)
    with pytest.raises(BackupError, match=r"cannot be read: .*Input/output error"):
        open_backup_file(backup)
