"""Tests that a leader with gaps in its history does not replace a more complete backup."""

from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest
from backup_scheduler_rig import STORE, FakeHistory, Rig

from cluster.actors.maintenance import backup_scheduler as keeping
from cluster.backup.__main__ import main

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def looks_each_turn(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(keeping, "CHECK_INTERVAL_S", 0.0)
    yield
    fsspec.filesystem("memory").store.clear()


def leading(root: Path, applied: int, *lacks: tuple[int, int], store: str = "") -> Rig:
    """A new leader of the same cluster, which keeps one backup."""
    rig = Rig(root, applied, "abc", store, 1, FakeHistory(*lacks))
    rig.raft.is_leader = True
    return rig


def indexes(rig: Rig) -> list[int]:
    return [full.index for full in rig.backup_folder.full_backups()]


def grow_old(rig: Rig, hours: float) -> None:
    """Makes the newest backup look as if it was written `hours` ago."""
    full = rig.backup_folder.full_backups()[-1]
    created_ms = rig.backup_scheduler._clock.now_ms() - round(hours * HOUR_MS)
    full.path.rename(rig.backup_folder.path_for(full.index, created_ms))


async def test_a_leader_that_lacks_history_leaves_the_better_backup_the_newest(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    whole = leading(tmp_path, 10)
    await whole.turn()
    grow_old(whole, 1.5)
    lacking = leading(tmp_path, 20, (1, 10))
    await lacking.turn()
    assert indexes(lacking) == [10], "the log leads on from there"
    grow_old(lacking, 2.5)
    await lacking.turn()
    assert indexes(lacking) == [10, 20], "it waits no longer, and takes nothing away"
    assert main(["verify", str(lacking.backup_folder.folder)]) == 0
    told = capsys.readouterr().err
    assert "lacks finished jobs of log entries 1 to 10" in told
    assert f"{lacking.backup_folder.full_backups()[0].path} has more finished jobs" in told
    lacking.raft.apply(10)
    grow_old(lacking, 2.5)
    await lacking.turn()
    assert indexes(lacking) == [10, 30], "one that has no more than the next one goes"
    whole = leading(tmp_path, 31)
    await whole.turn()
    assert indexes(whole) == [31], "who has all writes it at once"
    await whole.turn()
    assert indexes(whole) == [31]


async def test_the_better_backup_stays_in_the_store(tmp_path: Path) -> None:
    whole = leading(tmp_path / "a", 10, store=STORE)
    for _ in range(3):  # one iteration each to check, write and upload
        await whole.sent()
    lacking = leading(tmp_path / "b", 20, (1, 10), store=STORE)
    await lacking.sent()
    await lacking.turn()
    assert indexes(lacking) == [], "the newest lies in the store"
    lacking.backup_scheduler._gap_at = 15  # the archived log has a gap after the stored backup
    await lacking.turn()
    await lacking.sent()
    names = fsspec.filesystem("memory").ls(f"/bucket/{lacking.backup_folder.folder.name}")
    assert sum("/full-" in one["name"] for one in names) == 2
    whole = leading(tmp_path / "c", 30, store=STORE)
    await whole.sent()
    await whole.turn()
    assert indexes(whole) == [30], "it has more than the newest one"
