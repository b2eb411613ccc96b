"""Tests the consensus configuration that is derived from a node's settings."""

from __future__ import annotations

import pytest

from cluster.machine.feature_level_support import LevelSupport
from cluster.settings import Settings
from cluster.startup.consensus_settings import consensus_config
from cluster.vitals.memory import MemoryLimit

MIB = 1 << 20


@pytest.mark.parametrize(
    ("limit_mb", "journal", "trailing"),
    [(0, 64 * MIB, 32 * MIB), (4096, 64 * MIB, 32 * MIB), (160, 20 * MIB, 10 * MIB)],
)
def test_the_log_in_memory_leaves_room_for_jobs(
    monkeypatch: pytest.MonkeyPatch, limit_mb: int, journal: int, trailing: int
) -> None:
    monkeypatch.setattr("cluster.vitals.memory.effective_limit", lambda mb: MemoryLimit(mb * MIB))
    config = consensus_config(Settings(memory_limit_mb=limit_mb), LevelSupport(2), lambda why: None)
    assert (config.snapshot_journal_bytes, config.trailing_bytes) == (journal, trailing)
