"""Tests that old journal segments and snapshots move to the `past` folder, and are pruned there."""

import os
import time
from pathlib import Path

import pytest
from consensus_helpers import SMALL, entries, running

from cluster.consensus.log import compacted_log_archive as past
from cluster.consensus.log.compacted_log_archive import ARCHIVE_FOLDER, LogArchive, list_archive
from cluster.consensus.log.offline_reader import read_data_folder
from cluster.vitals.budgets import Budgets, DiskUse

KEEPS = {**SMALL, "past_bytes": 1 << 30, "past_age_s": 3600.0}
DAY_S = 86_400


async def test_the_whole_log_can_be_read_though_the_node_has_dropped_most(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **KEEPS) as cluster:
        for turn in range(6):
            await cluster.commit(*entries(40 * turn, 40))
            await cluster.nodes[0].consensus.snapshot_now()
        data = cluster.nodes[0].config.data_dir
        assert len(list((data / "snapshots").glob("*.snap"))) == 2
        found = read_data_folder(data)
        assert found.is_complete and found.archived_segments
        assert [entry for _, entry in found.entries(0)] == entries(0, 240)
        all_indexes = [index for index, _ in found.entries(0)]
        assert len(found.snapshots) > 2
        for snapshot in found.snapshots:
            later = [index for index in all_indexes if index > snapshot.index]
            assert [index for index, _ in found.entries(snapshot.index)] == later


def kept(folder: Path, snapshots: int, age_s: float = 0, size: int = 100) -> LogArchive:
    """Builds an archive of `snapshots` snapshots, each followed by two journal segments."""
    (folder / "journal").mkdir()
    found = LogArchive(folder, 1 << 30, DAY_S)
    for n in range(snapshots):
        snap = folder / "journal" / f"snap-{20 * n + 5:020d}-{1:020d}.snap"
        files = [folder / "journal" / f"{2 * n + each:016d}.seg" for each in (0, 1)]
        at = time.time() - age_s * (snapshots - n)
        for path in (snap, *files):
            path.write_bytes(bytes(size))
            os.utime(path, (at, at))
        found.archive_snapshot(snap)
        for each, path in enumerate(files):
            found.archive_segment(path, 20 * n + 10 * each + 2)
    return found


def test_old_snapshots_are_pruned_with_the_log_that_only_they_need(tmp_path: Path) -> None:
    kept(tmp_path, 5, 0.45 * DAY_S).prune()
    found = list_archive(tmp_path / ARCHIVE_FOLDER)
    assert [each.index for each in found.snapshots] == [45, 65, 85]  # 45 was the state a day ago
    assert found.segments[0].base_index == 42


def test_the_archive_is_pruned_to_its_size_limit(tmp_path: Path) -> None:
    keeper = kept(tmp_path, 5)
    keeper._bytes_max = 700
    keeper.prune()
    assert [each.index for each in list_archive(tmp_path / ARCHIVE_FOLDER).snapshots] == [65, 85]


def test_the_archive_is_pruned_to_its_budget_in_the_account(tmp_path: Path) -> None:
    kept(tmp_path, 4)
    budgets = Budgets()
    archive = LogArchive(tmp_path, 1 << 30, DAY_S, budgets)
    for spare, snapshots in ((10_000, 4), (0, 0)):
        budgets.disk = DiskUse(volume=1 << 20, free=spare)
        archive.prune()
        assert len(list_archive(tmp_path / "past").snapshots) == snapshots


def test_clear_removes_the_whole_archive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    keeper = kept(tmp_path, 3)
    assert keeper.clear()
    assert not keeper.clear()
    assert list_archive(tmp_path / ARCHIVE_FOLDER) == ([], [])


def test_files_before_a_gap_are_not_listed(tmp_path: Path) -> None:
    keeper = kept(tmp_path, 3)
    found = list_archive(tmp_path / ARCHIVE_FOLDER)
    found.segments[2].path.unlink()
    assert [each.index for each in list_archive(tmp_path / ARCHIVE_FOLDER).snapshots] == [45]
    keeper.record_gap(50)
    assert past.GAP_MARKER.fullmatch(next((tmp_path / ARCHIVE_FOLDER).iterdir()).name)
    assert list_archive(tmp_path / ARCHIVE_FOLDER) == ([], [])


async def test_each_move_of_a_journal_file_is_durable_before_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rename is durable only when both folders are synced. If a loss of power undid one move but
    not the next, the journal would have a gap, and the node would not start."""
    files_at_sync: set[int] = set()
    fsync = os.fsync

    async with running(tmp_path, 1, **{**KEEPS, "fsync": True}) as cluster:
        past = cluster.nodes[0].config.data_dir / ARCHIVE_FOLDER

        def watched(descriptor: int) -> None:
            if past.is_dir() and os.path.samestat(os.fstat(descriptor), past.stat()):
                files_at_sync.add(len(list(past.glob("*.seg"))))
            fsync(descriptor)

        monkeypatch.setattr(os, "fsync", watched)
        for turn in range(6):
            await cluster.commit(*entries(40 * turn, 40))
            await cluster.nodes[0].consensus.snapshot_now()
    moved = len(list(past.glob("*.seg")))
    assert moved > 1
    assert files_at_sync == set(range(1, moved + 1))
