"""Tests the simulation's view of a node's durable log, which trusts only synced bytes."""

from pathlib import Path

from chaos.sim.disk import MemoryStorage
from chaos.sim.raft.durable_log import DurableLog, needed_bytes
from cluster.consensus.log import binary_format
from cluster.consensus.log.file_system_interface import make_folders, sync_path
from cluster.consensus.log.recovery import RecoveredLog, read_journal
from cluster.consensus.log.segments import JournalBatch, SegmentFiles

FOLDER = Path("/n1/journal")
CLUSTER = b"c" * 16
OPENING = [
    b"".join(binary_format.encode_hard_state(0, None)),
    *binary_format.encode_record(binary_format.BASE, 1, 0),
]


def journal(storage: MemoryStorage, *, fsync: bool = True) -> SegmentFiles:
    make_folders(storage, FOLDER)
    sync_path(storage, FOLDER)
    files = SegmentFiles(storage, FOLDER, CLUSTER, RecoveredLog(), 10_000, fsync=fsync)
    files.begin(OPENING)
    return files


def batch(*parts: list[bytes]) -> JournalBatch:
    return JournalBatch(1, 1, [piece for part in parts for piece in part], OPENING)


def entry(index: int, term: int) -> list[bytes]:
    return binary_format.encode_record(binary_format.ENTRY, index, term, b"\x00work")


def test_the_durable_log_starts_with_synced_records_only() -> None:
    storage = MemoryStorage()
    files = journal(storage)
    files.append(batch(binary_format.encode_hard_state(3, "n2"), entry(2, 3)))
    files.sync()
    files.append(batch(entry(3, 3)))
    files.write()
    durable_log = DurableLog(storage, FOLDER, CLUSTER)
    assert (durable_log.last, durable_log.term_at(2), durable_log.term_at(3)) == (2, 3, None)
    assert (durable_log.term, durable_log.vote, durable_log.damage) == (3, "n2", "")


def test_the_durable_log_follows_truncations_and_resets() -> None:
    storage = MemoryStorage()
    journal(storage)
    durable_log = DurableLog(storage, FOLDER, CLUSTER)
    durable_log.synced([*entry(2, 1), *entry(3, 1), *binary_format.encode_hard_state(2, None)])
    durable_log.synced([*binary_format.encode_record(binary_format.TRUNCATE, 3, 1), *entry(3, 2)])
    assert (durable_log.terms, durable_log.term) == ([0, 1, 2], 2)
    durable_log.synced([*binary_format.encode_record(binary_format.RESET, 9, 2), *entry(10, 2)])
    assert (durable_log.first, durable_log.last, durable_log.term_at(9)) == (9, 10, 2)


def test_a_sync_without_fsync_makes_nothing_durable() -> None:
    storage = MemoryStorage()
    files = journal(storage, fsync=False)
    durable_log = DurableLog(storage, FOLDER, CLUSTER)
    files.append(batch(entry(2, 1)))
    files.sync()
    durable_log.synced(entry(2, 1))
    assert durable_log.last == 1


def test_corruption_of_any_needed_byte_is_detected() -> None:
    storage = MemoryStorage()
    files = journal(storage)
    for index in (2, 3):
        files.append(batch(binary_format.encode_hard_state(1, None), entry(index, 1)))
        files.sync()
    path = FOLDER / "0000000000000001.seg"
    for position in needed_bytes(storage, path):
        repair = storage.rot(path, position, 0)
        assert "corrupt" in DurableLog(storage, FOLDER, CLUSTER).damage, position
        repair()
    assert read_journal(storage, FOLDER, CLUSTER).last_index == 3
