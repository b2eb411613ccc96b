"""Tests automatic backups during and after faults of clocks, folders and snapshots."""

import asyncio
import os
import threading
from pathlib import Path
from typing import cast

import fsspec
import pytest
from backup_scheduler_rig import STORE, Rig, lived

from cluster.actors.maintenance import backup_scheduler as keeping
from cluster.backup.log_archive import LogArchiveWriter, archived_log_files, read_entries
from cluster.backup.take_backup import OpenBackup
from quorate.testing.simulation.node_clock import SimClock


@pytest.fixture(autouse=True)
def looks_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeping, "CHECK_INTERVAL_S", 0.0)


async def test_a_gap_in_the_archived_log_triggers_a_full_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every node that could not write knows of the gap, so any later leader takes the backup."""
    monkeypatch.setattr(keeping, "RETRY_S", 0.0)
    monkeypatch.setattr(keeping, "WAITING_BYTES_MAX", 20)
    rig = await lived(tmp_path, 3)
    rig.raft.is_leader = False
    (tmp_path / "shelf").rename(tmp_path / "away")
    (tmp_path / "shelf").touch()
    rig.raft.apply(9)
    await rig.turn()
    (tmp_path / "shelf").unlink()
    (tmp_path / "away").rename(tmp_path / "shelf")
    await rig.turn()
    assert len(rig.backup_folder.full_backups()) == 1
    rig.raft.is_leader = True
    for _ in range(3):
        rig.raft.apply(1)
        await rig.turn()
    assert [full.index for full in rig.backup_folder.full_backups()] == [1, 14], "one is enough"
    assert rig.kept() == [2, 3, 4, *range(10, 17)]


async def test_a_backup_from_the_future_stops_no_others(tmp_path: Path) -> None:
    """The clock was far ahead during one backup and has since been corrected."""
    rig = Rig(tmp_path, 30, "abc", keep=1)
    rig.raft.is_leader = True
    clock = cast(SimClock, rig.backup_scheduler._clock)
    clock.jump(10**9)
    await rig.turn()
    clock.jump(-(10**9))
    for _ in range(3):
        await rig.turn()
    assert rig.backup_scheduler.counts["backups_written"] == 1, "nothing has happened since"
    rig.raft.apply(1)
    for _ in range(3):
        await rig.turn()
    assert [full.index for full in rig.backup_folder.full_backups()] == [31]
    assert rig.backup_scheduler.counts["backups_written"] == 2
    assert 0 <= rig.backup_scheduler.gauges()["quorate_newest_backup_age_seconds"] < 10**6


async def test_a_former_leader_reports_the_age_of_the_new_leaders_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "RETRY_S", 0.0)
    before, now = await lived(tmp_path), Rig(tmp_path, 51, "abc")
    before.raft.is_leader, now.raft.is_leader = False, True
    for rig in (before, now):
        cast(SimClock, rig.backup_scheduler._clock).jump(10**9)
    assert before.backup_scheduler.gauges()["quorate_newest_backup_age_seconds"] >= 10**6
    await now.turn()
    await before.turn()
    assert before.backup_scheduler.gauges()["quorate_newest_backup_index"] == 51
    assert before.backup_scheduler.gauges()["quorate_newest_backup_age_seconds"] < 10**6


async def test_old_local_backups_are_not_mistaken_for_the_newest(tmp_path: Path) -> None:
    """A node that led long ago has just restarted, and the store holds newer backups."""
    await lived(tmp_path / "before", store=STORE)
    now = Rig(tmp_path / "now", 60, "abc", STORE)
    now.raft.is_leader = True
    cast(SimClock, now.backup_scheduler._clock).jump(10**9)
    await now.sent()
    await now.turn()
    await now.sent()
    again = Rig(tmp_path / "before", 60, "abc", STORE)
    cast(SimClock, again.backup_scheduler._clock).jump(10**9)
    await again.turn()
    assert again.backup_scheduler.gauges()["quorate_newest_backup_age_seconds"] == -1, (
        "not known yet"
    )
    assert again.backup_scheduler._upload_task is not None
    await again.backup_scheduler._upload_task
    await again.turn()
    assert again.backup_scheduler.gauges()["quorate_newest_backup_index"] == 60
    fsspec.filesystem("memory").store.clear()


@pytest.mark.real
async def test_a_folder_that_hangs_does_not_keep_a_node_from_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(keeping, "STOP_S", 0.05)
    begun, goes_on = threading.Event(), threading.Event()

    def hang(file: int) -> None:
        assert threading.current_thread().daemon, "the process would wait for it"
        begun.set()
        assert goes_on.wait(60)

    rig = await lived(tmp_path)
    await rig.turn()
    monkeypatch.setattr("os.fdatasync", hang)
    rig.raft.apply(1)
    turn = asyncio.create_task(rig.turn())
    try:
        assert await asyncio.to_thread(begun.wait, 60)
        turn.cancel()
        rig.raft.apply(1)
        await rig.backup_scheduler.on_stop()
        assert "no answer within" in caplog.text
    finally:
        goes_on.set()


async def test_a_corrupt_snapshot_fails_the_backup_and_replaces_no_older_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If there are no new entries, the backup reuses the file of an earlier snapshot."""
    await lived(tmp_path)
    rig = Rig(tmp_path, 51, "abc", keep=1)
    rig.raft.is_leader = True
    cast(SimClock, rig.backup_scheduler._clock).jump(10**9)
    await rig.raft.consensus.snapshot_now()
    path = tmp_path / "newest.snap"
    data = bytearray(path.read_bytes())
    data[-60] ^= 1
    path.write_bytes(data)

    async def nothing_new() -> int:
        return 51

    monkeypatch.setattr(rig.raft.consensus, "snapshot_now", nothing_new)
    await rig.turn()
    assert [full.index for full in rig.backup_folder.full_backups()] == [1]
    assert rig.backup_scheduler.counts["backups_failed"] == 1
    assert "is damaged" in caplog.text


async def test_entries_applied_during_a_full_backup_are_archived(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each backup would leave a gap that triggers the next and evicts the old ones."""
    monkeypatch.setattr(keeping, "FLUSH_S", 0.001)
    rig = Rig(tmp_path, 1, "abc")
    rig.raft.is_leader = True
    goes_on = threading.Event()
    write = keeping.write_file

    def slow(taken: OpenBackup, path: Path) -> None:
        assert goes_on.wait(60)
        write(taken, path)

    monkeypatch.setattr(keeping, "write_file", slow)
    turn = asyncio.create_task(rig.turn())
    for count in range(1, 4):
        rig.raft.apply(1)
        async with asyncio.timeout(60):
            while rig.backup_scheduler.counts["backup_log_entries_written"] < count:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
    assert not turn.done()
    goes_on.set()
    await turn
    assert rig.kept() == [2, 3, 4]
    assert rig.backup_scheduler.counts["backups_written"] == 1


async def test_entries_replayed_after_a_restart_are_not_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "WAITING_BYTES_MAX", 20)
    await lived(tmp_path, 9)
    again = Rig(tmp_path, 1, "abc")
    again.raft.apply(9)
    again.raft.is_leader = True
    await again.turn()
    assert again.backup_scheduler.counts["backup_log_entries_dropped"] > 0
    assert again.backup_scheduler.counts["backups_written"] == 0


async def test_a_log_that_cannot_be_closed_does_not_keep_a_node_from_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    rig = await lived(tmp_path)
    rig.raft.apply(1)
    await rig.turn()

    def broken(log: LogArchiveWriter) -> None:
        raise OSError("the mount is gone")

    monkeypatch.setattr(LogArchiveWriter, "close", broken)
    await rig.backup_scheduler.on_stop()
    assert "the mount is gone" in caplog.text


def test_a_file_descriptor_is_not_reused_after_a_failed_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next file that is opened gets the same descriptor, and must not receive log entries."""
    kept, close = LogArchiveWriter(tmp_path), os.close
    kept.append([(1, 7, b"one")])

    def failing(file: int) -> None:
        close(file)
        raise OSError("the mount is gone")

    def full(file: int, data: bytes) -> int:
        raise OSError("the mount is gone")

    with monkeypatch.context() as broken:
        broken.setattr(os, "close", failing)
        broken.setattr(os, "write", full)
        with pytest.raises(OSError, match="the mount is gone"):
            kept.append([(2, 7, b"two")])
    with (tmp_path / "journal").open("wb") as other:
        kept.append([(2, 7, b"two")])
        assert (tmp_path / "journal").stat().st_size == 0
        other.write(b"its own")
    found = [i for file in archived_log_files(tmp_path) for i, _, _ in read_entries(file.path)]
    assert found == [1, 2]
