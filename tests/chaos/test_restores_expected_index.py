"""Tests the judge's expected restore points against the real restore command, on small logs."""

from pathlib import Path

import pytest

from chaos.live.restores.backup_archive import Truth, full_name, truth
from chaos.live.restores.expected_index import Expected, expected
from chaos.live.restores.restored import Case, Outcome, read, restore
from chaos.live.restores.rules import Base
from cluster.backup.log_archive import LogArchiveWriter
from cluster.machine.commands import Batch, encode_batch
from tests.backup.backup_rig import FLAGS, NODE_A, NODE_B, keep, replayed, write_backup

BASE = Base(30, 3_000, False)


@pytest.fixture
def backup_folder(tmp_path: Path) -> Path:
    """A backup of entry 30, one of entry 80, and entries 10 to 90 in steps of ten, one a second."""
    folder = tmp_path / "shelf"
    keep(folder, NODE_A, 1, 9)
    write_backup(folder / full_name(30, 3_000), replayed(3), 30)
    write_backup(folder / full_name(80, 8_000), replayed(8), 80)
    return folder


def with_gap(folder: Path, first: int, last: int) -> Path:
    """Writes the archived log again, without the entries from `first` to `last`."""
    keep(folder, NODE_A, 1, first - 1)
    keep(folder, NODE_B, last + 1, 9)
    return folder


def test_truth_replays_the_whole_log(backup_folder: Path) -> None:
    told = truth([backup_folder])
    assert told.times_ms == {10 * n: 1_000 * n for n in range(3, 10)}
    assert (told.broken, told.conflicts) == (set(), [])


def test_gaps_in_the_archived_log_are_noticed(backup_folder: Path, tmp_path: Path) -> None:
    for path in backup_folder.glob("log-*"):
        path.unlink()
    told = truth([backup_folder, with_gap(tmp_path / "other", 5, 6)])
    assert told.broken == {70}
    assert sorted(told.times_ms) == [30, 40, 80, 90]


def test_conflicting_archived_entries_are_noticed(backup_folder: Path, tmp_path: Path) -> None:
    entry = encode_batch(Batch(3, 5_000, []))
    LogArchiveWriter(tmp_path, NODE_B).append([(50, 7, entry)])
    (conflict,) = truth([backup_folder, tmp_path]).conflicts
    assert "different entries at 50" in conflict


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize(
    ("target", "index"),
    [
        ({}, 90),
        ({"to_index": 20}, 0),
        ({"to_index": 30}, 30),
        ({"to_index": 55}, 50),
        ({"to_index": 90}, 90),
        ({"to_index": 91}, 0),
        ({"to_ms": 2_999}, 0),
        ({"to_ms": 3_000}, 30),
        ({"to_ms": 6_999}, 60),
        ({"to_ms": 99_000}, 0),
    ],
    ids=str,
)
def test_a_restore_reaches_the_expected_index(
    target: dict[str, int], index: int, backup_folder: Path, tmp_path: Path
) -> None:
    case = Case(backup_folder / full_name(30, 3_000), backup_folder, **target)
    wanted = expected(case, BASE, truth([backup_folder]))
    assert wanted.index == index
    data = tmp_path / "data"
    outcome = restore(case, [*FLAGS, "--data", str(data)])
    assert wanted.fault(outcome) == ""
    assert data.exists() == bool(index)
    if index:
        found = read(data)
        # Each entry has three jobs. The two that were running are pending again.
        assert len(found.jobs) == 3 * index // 10
        assert [found.jobs[n].attempt for n in "123"] == [1, 1, 0]


@pytest.mark.parametrize(
    ("target", "index"),
    [({}, 0), ({"to_index": 40}, 40), ({"to_index": 60}, 0), ({"to_index": 70}, 0),
     ({"to_ms": 5_500}, 0), ({"to_ms": 4_999}, 40)],
    ids=str,
)  # fmt: skip
def test_nothing_is_expected_beyond_a_gap(
    target: dict[str, int], index: int, backup_folder: Path, tmp_path: Path
) -> None:
    case = Case(backup_folder / full_name(30, 3_000), with_gap(tmp_path / "thin", 5, 6), **target)
    assert expected(case, BASE, truth([backup_folder])).index == index


def test_a_restore_must_not_stop_short_of_a_newer_backup_in_the_folder(
    backup_folder: Path, tmp_path: Path
) -> None:
    thin = tmp_path / "thin"
    keep(thin, NODE_A, 1, 5)
    case = Case(backup_folder / full_name(30, 3_000), thin)
    assert expected(case, BASE, truth([backup_folder])).index == 50
    write_backup(thin / full_name(80, 8_000), replayed(8), 80)
    wanted = expected(case, BASE, truth([backup_folder]))
    assert (
        wanted.fault(Outcome({"index": 50}))
        == "restored to 50, but the folder also contains index 80"
    )
    assert wanted.fault(Outcome({"index": 80})) == ""
    assert wanted.fault(Outcome(None, "80 is newer")) == ""


def test_wrong_outcomes_are_reported() -> None:
    assert "not to 50" in Expected(50).fault(Outcome({"index": 40}))
    assert "can be reached" in Expected(50).fault(Outcome(None, "no"))
    assert "crashed" in Expected(50).fault(Outcome(None, "Traceback", is_crash=True))
    assert "but why" in Expected(0, "why").fault(Outcome({"index": 40}))
    assert expected(Case(Path("x")), BASE, Truth()).index == 30
