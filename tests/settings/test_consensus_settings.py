"""Tests the consensus configuration that is derived from a node's settings."""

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
def test_the_log_in_memory_leaves_room_for_jobs(limit_mb: int, journal: int, trailing: int) -> None:
    config = consensus_config(Settings(), LevelSupport(2), print, MemoryLimit(limit_mb * MIB))
    assert (config.snapshot_journal_bytes, config.trailing_bytes) == (journal, trailing)


@pytest.mark.parametrize(
    ("limit_mb", "source", "log_mb"),
    [(12_000, "memory_limit_mb", 1_000), (12_000, "machine", 0), (360, "machine", 30)],
)
def test_a_large_machine_does_not_enlarge_the_log(limit_mb: int, source: str, log_mb: int) -> None:
    bound = MemoryLimit(limit_mb * MIB, source)
    config = consensus_config(Settings(), LevelSupport(2), print, bound)
    assert config.log_memory_bytes == log_mb * MIB
