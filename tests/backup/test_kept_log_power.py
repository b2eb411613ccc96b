"""Tests the archived log after a power loss in the middle of an append."""

from pathlib import Path

import pytest
from backup_rig import NODE_A, batches, keep, replayed, replayed_to

from cluster.backup import BackupError
from cluster.backup.log_archive import (
    RECORD_HEADER,
    LogArchiveWriter,
    ReplayTarget,
    archived_log_files,
)
from cluster.machine.apply import apply
from cluster.machine.commands import encode_batch
from cluster.machine.state import State


def lose_power(file: int) -> None:
    raise OSError("no more power")


def test_an_append_that_lost_power_in_its_middle_is_no_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sectors reach the disk in any order, so complete entries may follow a hole."""
    state, log, entries = State(), LogArchiveWriter(tmp_path, NODE_A), []
    for number, batch in enumerate(batches(40), 1):
        apply(state, batch)
        entries.append((number, state.digest, encode_batch(batch)))
    log.append(entries[:10])
    (file,) = archived_log_files(tmp_path)
    durable = file.path.stat().st_size
    monkeypatch.setattr("os.fdatasync", lose_power)
    with pytest.raises(OSError, match="no more power"):
        log.append(entries[10:])
    content = bytearray(file.path.read_bytes())
    hole = (durable // 512 + 1) * 512
    assert hole + 512 + RECORD_HEADER.size < len(content)
    content[hole : hole + 512] = bytes(512)
    file.path.write_bytes(content)
    count, last = replayed_to(replayed(5), 5, ReplayTarget(tmp_path))
    assert 10 <= last < 40
    assert count == last - 5


def test_damage_to_synced_entries_is_not_taken_for_a_torn_write(tmp_path: Path) -> None:
    """This holds for zeroed sectors too, and in the last append."""
    for number in (1, 2):
        keep(tmp_path / f"{number}", NODE_A, 1, 20 * number)
        (file,) = archived_log_files(tmp_path / f"{number}")
        content = bytearray(file.path.read_bytes())
        content[1024:1536] = bytes(512)
        file.path.write_bytes(content)
        with pytest.raises(BackupError, match="is damaged after index"):
            replayed_to(replayed(5), 50, ReplayTarget(tmp_path / f"{number}"))
