"""Tests that a restore never skips a gap in the archived log, whatever its target is."""

from pathlib import Path

import pytest
from backup_rig import NODE_A, NODE_B, batches, keep, replayed

from cluster.backup import BackupError
from cluster.backup import log_archive as kept_log
from cluster.backup.log_archive import ReplayTarget, directly_follows, replay
from cluster.machine.commands import Batch, encode_batch
from cluster.machine.state import State

pytestmark = pytest.mark.real


@pytest.mark.counts_work
@pytest.mark.parametrize(
    "target",
    [{"index": 50}, {"index": 60}, {"at_ms": 5_000}, {"at_ms": 6_999}],
    ids=[
        "to an entry",
        "to the last one that lacks",
        "to a time",
        "to just before the log goes on",
    ],
)
def test_a_restore_fails_when_its_target_lies_in_a_gap(
    target: dict[str, int], tmp_path: Path
) -> None:
    """No node archived entries 40, 50 and 60, but their writes had been acknowledged."""
    keep(tmp_path, NODE_A, 1, 3)
    keep(tmp_path, NODE_B, 7, 9)
    with pytest.raises(BackupError, match=r"lacks entries between 30 and 70.*restore to index 30"):
        list(replay(replayed(2), 20, ReplayTarget(tmp_path, **target)))
    assert [step.position for step in replay(replayed(2), 20, ReplayTarget(tmp_path, 30))] == [30]


@pytest.mark.parametrize("target", [{"index": 35}, {"at_ms": 3_999}], ids=str)
def test_raft_entries_without_commands_are_no_gap(target: dict[str, int], tmp_path: Path) -> None:
    """Elections use log indexes too, here 31 to 39. They do not change the state."""
    keep(tmp_path, NODE_A, 1, 9)
    state = replayed(2)
    assert [step.position for step in replay(state, 20, ReplayTarget(tmp_path, **target))] == [30]
    assert state.digest == replayed(3).digest


def test_a_failed_check_is_not_reported_as_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(state: State, batch: Batch) -> None:
        raise MemoryError("no room")

    monkeypatch.setattr(kept_log, "apply", fail)
    with pytest.raises(BackupError, match=r"could not be checked .*: .*no room"):
        directly_follows(replayed(2), encode_batch(batches(3)[-1]), 0)
