"""Tests the log archive after all nodes crashed before they had flushed its last second."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest
from backup_scheduler_rig import DIGEST, Rig, lived

from cluster.actors.maintenance import backup_scheduler as keeping
from cluster.machine.state import State


async def test_unarchived_entries_before_a_snapshot_trigger_a_full_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "CHECK_INTERVAL_S", 0.0)
    before = await lived(tmp_path, 3)
    assert before.kept() == [2, 3, 4]
    now = Rig(tmp_path, 9, "abc")
    now.raft.is_leader = True
    for _ in range(3):
        now.raft.apply(1)
        await now.turn()
    assert now.kept() == [2, 3, 4, 10, 11, 12]
    assert [full.index for full in now.backup_folder.full_backups()] == [1, 10], "one is enough"


async def test_raft_internal_entries_are_not_a_gap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Raft's own entries are not archived. An unchanged digest shows that nothing is missing."""
    monkeypatch.setattr(keeping, "CHECK_INTERVAL_S", 0.0)
    await lived(tmp_path, 3)
    now = Rig(tmp_path, 9, "abc")
    now.backup_scheduler._start_from_snapshot(cast(State, SimpleNamespace(digest=DIGEST)))
    now.raft.is_leader = True
    now.raft.apply(1)
    await now.turn()
    assert [full.index for full in now.backup_folder.full_backups()] == [1]
