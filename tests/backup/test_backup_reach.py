"""Tests that verify and restore report how far the archived log reaches, and notice a lost end."""

import json
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest
from backup_rig import CLUSTER, FLAGS, NODE_A, NODE_B, keep, replayed, write_backup

from cluster.backup.__main__ import main
from cluster.backup.layout_and_retention import BackupFolder
from cluster.backup.log_archive import archived_log_files
from cluster.backup.object_store import BackupUploader, ObjectStoreFolder


@pytest.fixture
def backup_folder(tmp_path: Path) -> BackupFolder:
    """Has backups at indexes 30 and 80, and log from 10 to 90 with one entry per second."""
    backup_folder = BackupFolder(tmp_path, CLUSTER.hex())
    backup_folder.folder.mkdir()
    for number in (3, 8):
        write_backup(
            backup_folder.path_for(10 * number, 1_000 * number), replayed(number), 10 * number
        )
    keep(backup_folder.folder, NODE_A, 1, 5)
    keep(backup_folder.folder, NODE_B, 6, 9)
    return backup_folder


def lose_the_end(backup_folder: BackupFolder) -> None:
    archived_log_files(backup_folder.folder)[-1].path.unlink()


def restored(*arguments: object, data: Path) -> int:
    return main(["restore", *map(str, arguments), "--", *FLAGS, "--data", str(data)])


def test_a_restore_fails_if_the_log_ends_before_a_newer_backup(
    backup_folder: BackupFolder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = (full.path for full in backup_folder.full_backups())
    data = tmp_path / "data"
    lose_the_end(backup_folder)
    assert restored(old, "--log", backup_folder.folder, data=data) == 1
    told = capsys.readouterr().err
    assert "ends at index 50, 1970-01-01T00:00:05.000Z" in told
    assert f"{new} (index 80, 1970-01-01T00:00:08.000Z)" in told
    assert not data.exists()
    assert restored(old, "--log", backup_folder.folder, "--to-index", 50, data=data) == 0, (
        "if asked for"
    )
    assert restored(new, "--log", backup_folder.folder, data=tmp_path / "newest") == 0


def test_a_gap_in_the_log_names_the_backup_that_leads_beyond_it(
    backup_folder: BackupFolder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = (full.path for full in backup_folder.full_backups())
    lose_the_end(backup_folder)
    keep(backup_folder.folder, NODE_B, 7, 9)
    assert restored(old, "--log", backup_folder.folder, data=tmp_path / "data") == 1
    assert "cannot be replayed beyond index 50" in (told := capsys.readouterr().err)
    assert f"from a newer backup, {new}" in told


def test_a_later_backup_with_the_same_state_does_not_block_a_restore(
    backup_folder: BackupFolder, tmp_path: Path
) -> None:
    """The backup's index may belong to a log entry that did not change the state."""
    old = backup_folder.full_backups()[0].path
    write_backup(backup_folder.path_for(93, 9_000), replayed(9), 93)
    assert restored(old, "--log", backup_folder.folder, data=tmp_path / "data") == 0


def test_another_clusters_backup_does_not_block_a_restore(
    backup_folder: BackupFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = backup_folder.full_backups()[0].path
    with monkeypatch.context() as other:
        other.setattr("backup_rig.CLUSTER", b"d" * 16)
        write_backup(backup_folder.folder / "mine.tar", replayed(12), 120)
    assert restored(old, "--log", backup_folder.folder, data=tmp_path / "data") == 0


@pytest.mark.counts_work
@pytest.mark.real
def test_a_folder_is_restored_to_the_newest_state_in_it_or_to_a_moment(
    backup_folder: BackupFolder, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for number, (target, index, entries) in enumerate(
        [
            ([], 90, 1),
            (["--to-time", "1970-01-01T00:00:07Z"], 70, 4),
            (["--to-time", "1970-01-01T01:00:07+01:00"], 70, 4),
            (["--to-time", "1970-01-01T01:00:07+01:00[Europe/Berlin]"], 70, 4),
            (["--to-index", "80"], 80, 0),
        ]
    ):
        for place in (backup_folder.folder, tmp_path):
            data = tmp_path / f"data-{number}-{place.name}" / "node"
            assert restored(place, *target, data=data) == 0
            told = json.loads(capsys.readouterr().out)
            assert (told["index"], told["replayed_entries"]) == (index, entries)
    assert restored(backup_folder.folder, "--to-time", "1970-01-01T00:00:02Z", data=data) == 1
    assert "the oldest backup in" in capsys.readouterr().err


def test_verify_says_how_far_the_log_leads(
    backup_folder: BackupFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = (full.path for full in backup_folder.full_backups())
    reaches = {
        "at": str(backup_folder.folder),
        "to_index": 90,
        "to_time": "1970-01-01T00:00:09.000Z",
    }
    for what, entries in ((old, 6), (new, 1), (backup_folder.folder, 1)):
        assert main(["verify", str(what)]) == 0
        told = json.loads(capsys.readouterr().out)
        assert told["log"] == {**reaches, "entries": entries, "trouble": ""}


def test_verify_notices_a_missing_end(
    backup_folder: BackupFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    """The backup itself is valid, so verify fails only if `--log` asks for the log too."""
    old = backup_folder.full_backups()[0].path
    lose_the_end(backup_folder)
    assert main(["verify", str(old)]) == 0
    told = capsys.readouterr()
    assert json.loads(told.out)["log"]["to_time"] == "1970-01-01T00:00:05.000Z"
    assert "the backup is good, but the archived log" in told.err
    assert main(["verify", str(old), "--log", str(backup_folder.folder)]) == 1
    assert "what came after it is missing" in capsys.readouterr().err


def test_verify_notices_a_log_that_ends_before_the_newest_backup(
    backup_folder: BackupFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_the_end(backup_folder)
    assert main(["verify", str(backup_folder.folder)]) == 1
    told = capsys.readouterr().err
    assert "ends at index 50, 1970-01-01T00:00:05.000Z, before this backup" in told


@pytest.fixture
def address(backup_folder: BackupFolder) -> Iterator[str]:
    address = f"memory://bucket/{CLUSTER.hex()}"
    BackupUploader(ObjectStoreFolder(address)).send(backup_folder.folder)
    yield address
    fsspec.filesystem("memory").store.clear()


def test_verify_and_restore_work_the_same_in_an_object_store(
    address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names = sorted(ObjectStoreFolder(address).sizes())
    assert main(["verify", address]) == 0
    assert json.loads(capsys.readouterr().out)["log"]["to_index"] == 90
    assert restored("memory://bucket", data=tmp_path / "newest") == 0
    ObjectStoreFolder(address).remove([name for name in names if name.endswith(f"{NODE_B}.kept")])
    old = f"{address}/{names[0]}"
    assert restored(old, "--log", address, data=tmp_path / "data") == 1
    assert f"{address}/{names[1]} (index 80" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["{} (1).kept", "Copy of {}.kept", "{}.kept.gz"])
def test_log_files_that_people_renamed_or_compressed_are_read(
    name: str, backup_folder: BackupFolder, capsys: pytest.CaptureFixture[str]
) -> None:
    import gzip

    last = archived_log_files(backup_folder.folder)[-1].path
    data = last.read_bytes()
    last.with_name(name.format(last.stem)).write_bytes(
        gzip.compress(data) if name.endswith("gz") else data
    )
    last.unlink()
    assert main(["verify", str(backup_folder.folder)]) == 0
    assert json.loads(capsys.readouterr().out)["log"]["to_index"] == 90
