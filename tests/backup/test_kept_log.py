"""Tests replaying and pruning the archived log, and that a replay never skips gaps or damage."""

import os
import resource
from pathlib import Path
from unittest.mock import Mock

import pytest
from backup_rig import CLUSTER, NODE_A, NODE_B, batches, keep, replayed, replayed_to

from cluster.backup import BackupError
from cluster.backup.layout_and_retention import BackupFolder
from cluster.backup.log_archive import (
    LogArchiveWriter,
    ReplayTarget,
    archived_log_files,
    files_after,
)
from cluster.machine.apply import apply
from cluster.machine.commands import (
    encode_batch,
)
from cluster.machine.state import State

MARK_BYTES = 28  # a mark after each append records how much was durable


@pytest.mark.counts_work
@pytest.mark.real
def test_kept_log_leads_from_a_backup_to_any_later_entry_or_time(tmp_path: Path) -> None:
    keep(tmp_path, NODE_A, 1, 9)
    for number in range(4, 9):
        state = replayed(4)
        assert replayed_to(state, 40, ReplayTarget(tmp_path, 10 * number)) == (
            number - 4,
            10 * number,
        )
        assert state.digest == replayed(number).digest
    state = replayed(4)
    assert replayed_to(state, 40, ReplayTarget(tmp_path, at_ms=6_500)) == (2, 60)
    state = replayed(4)
    assert replayed_to(state, 40, ReplayTarget(tmp_path)) == (5, 90)


def test_what_one_node_did_not_keep_another_one_has(tmp_path: Path) -> None:
    keep(tmp_path, NODE_A, 1, 5)
    keep(tmp_path, NODE_B, 4, 9)
    state = replayed(3)
    assert replayed_to(state, 30, ReplayTarget(tmp_path)) == (6, 90)
    assert state.digest == replayed(9).digest


def test_a_gap_in_the_kept_log_is_never_restored_over(tmp_path: Path) -> None:
    keep(tmp_path, NODE_A, 1, 5)
    keep(tmp_path, NODE_B, 7, 9)
    with pytest.raises(BackupError, match="cannot be replayed beyond index 50"):
        replayed_to(replayed(3), 30, ReplayTarget(tmp_path))
    with pytest.raises(BackupError, match="archived log in s3://bucket/x cannot be replayed"):
        replayed_to(replayed(3), 30, ReplayTarget(tmp_path, fetched_from="s3://bucket/x"))
    assert replayed_to(replayed(3), 30, ReplayTarget(tmp_path, 50)) == (2, 50)


def test_a_moment_that_was_not_kept_is_refused(tmp_path: Path) -> None:
    keep(tmp_path, NODE_A, 1, 5)
    with pytest.raises(BackupError, match="ends at index 50, before index 60"):
        replayed_to(replayed(3), 30, ReplayTarget(tmp_path, 60))
    with pytest.raises(BackupError, match="before that time"):
        replayed_to(replayed(3), 30, ReplayTarget(tmp_path, at_ms=99_000))


def test_a_torn_end_of_kept_log_is_not_read(tmp_path: Path) -> None:
    keep(tmp_path, NODE_A, 1, 5)
    (file,) = archived_log_files(tmp_path)
    file.path.write_bytes(file.path.read_bytes()[: -MARK_BYTES - 3])
    assert replayed_to(replayed(3), 30, ReplayTarget(tmp_path)) == (1, 40)


def test_every_damaged_byte_of_kept_log_is_noticed(tmp_path: Path) -> None:
    keep(tmp_path, NODE_A, 4, 6)
    (file,) = archived_log_files(tmp_path)
    whole = file.path.read_bytes()
    for at in range(len(whole) - MARK_BYTES):
        file.path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(BackupError, match=r"is damaged after index \d0, in log-0"):
            replayed_to(replayed(3), 30, ReplayTarget(tmp_path))
    assert replayed_to(replayed(3), 30, ReplayTarget(tmp_path, 50)) == (2, 50)
    keep(tmp_path, NODE_B, 4, 6)
    assert replayed_to(replayed(3), 30, ReplayTarget(tmp_path)) == (3, 60)


def test_only_files_that_lead_beyond_the_backup_are_read(tmp_path: Path) -> None:
    for first, last in ((1, 3), (4, 6), (7, 9)):
        keep(tmp_path, NODE_A, first, last)
    names = [path.name[:24] for path in files_after(archived_log_files(tmp_path), 60)]
    assert names == [f"log-{n:020d}" for n in (40, 70)]
    assert len(files_after(archived_log_files(tmp_path), 69)) == 1


def test_pruning_keeps_the_newest_backups_and_the_log_they_need(tmp_path: Path) -> None:
    backup_folder = BackupFolder(tmp_path, CLUSTER.hex())
    backup_folder.folder.mkdir()
    for index in (20, 50, 80):
        backup_folder.path_for(index, 1_000 + index).write_bytes(b"")
    for first, last in ((1, 3), (4, 6), (7, 9)):
        keep(backup_folder.folder, NODE_A, first, last)
    gone = {path.name[:24] for path in backup_folder.prune(2)}
    assert gone == {f"full-{20:020d}"[:24], f"log-{10:020d}"}
    assert [full.index for full in backup_folder.full_backups()] == [50, 80]


def test_a_restarted_node_never_writes_over_what_it_kept_before(tmp_path: Path) -> None:
    keep(tmp_path, "", 1, 9)
    keep(tmp_path, "", 1, 2)  # it replays from its snapshot, and dies again
    assert replayed_to(replayed(1), 10, ReplayTarget(tmp_path)) == (8, 90)


def test_entries_whose_file_failed_are_kept_in_another_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batch = batches(1)[0]
    state, log = State(), LogArchiveWriter(tmp_path)
    apply(state, batch)
    entries = [(10, state.digest, encode_batch(batch))]
    with monkeypatch.context() as broken:
        broken.setattr("os.fdatasync", Mock(side_effect=OSError("no space")))
        with pytest.raises(OSError, match="no space"):
            log.append(entries)
    log.append(entries)
    log.close()
    assert replayed_to(State(), 0, ReplayTarget(tmp_path)) == (1, 10)


def test_an_idle_log_file_is_pruned_and_its_writer_starts_a_new_one(tmp_path: Path) -> None:
    backup_folder = BackupFolder(tmp_path, CLUSTER.hex())
    backup_folder.folder.mkdir()
    backup_folder.path_for(50, 1_000).write_bytes(b"")
    state, log = State(), LogArchiveWriter(backup_folder.folder)
    for number, batch in enumerate(batches(6), 1):
        apply(state, batch)
        log.append([(10 * number, state.digest, encode_batch(batch))])
        if number == 4:
            (file,) = archived_log_files(backup_folder.folder)
            assert backup_folder.prune(1) == []  # it was written to a moment ago
            os.utime(file.path, (0, 0))
            assert backup_folder.prune(1) == [file.path]
    log.close()
    assert replayed_to(replayed(4), 40, ReplayTarget(backup_folder.folder)) == (2, 60)


def test_more_files_of_kept_log_than_may_be_open(tmp_path: Path) -> None:
    state = State()
    for number, batch in enumerate(batches(200), 1):
        apply(state, batch)
        log = LogArchiveWriter(tmp_path, f"{number:016x}")
        log.append([(number, state.digest, encode_batch(batch))])
        log.close()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with Path(os.devnull).open() as lowest_free:
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free.fileno() + 20, limits[1]))
    try:
        assert replayed_to(State(), 0, ReplayTarget(tmp_path)) == (200, 200)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
