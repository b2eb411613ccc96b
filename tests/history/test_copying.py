"""Tests that copying a history chunk by chunk copies every job once, even during merges."""

import gzip
import random
import tracemalloc
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cluster.backup.job_history_backup import FrozenHistory, HistoryRestorer, read_history
from cluster.backup.tar_format import measure_chunks
from cluster.clock import ManualClock
from cluster.history import FinishedJob, History, step_journals
from cluster.history.chunks import merging
from cluster.history.hourly_and_daily_totals import DAY_MS
from cluster.history.record_types import HistoryDamagedError
from cluster.history.sqlite_store import HistoryDatabase
from cluster.history.transfer import file_to_file_copy
from cluster.history.transfer.file_to_file_copy import (
    decode_chunk_copy,
    read_chunk_copies,
    store_chunk_copy,
)
from tests.history.history_rig import ended, job

SINGLE_JOBS = Path(__file__).with_name("single_jobs.mp.gz")


@pytest.fixture
def store(tmp_path: Path) -> HistoryDatabase:
    """A store with forty chunks of five jobs, and one more chunk in which job 7 ends again."""
    store = HistoryDatabase(tmp_path / "history.sqlite", cache_bytes=0)
    for n in range(40):
        rows = [job(5 * n + each + 1, n + 1, schedule_id="s") for each in range(5)]
        store.write(ended(rows), n + 1, durable=False)
    store.write(ended([job(7, 99, "failed")]), 99, durable=False)
    return store


def _taken(store: HistoryDatabase, pieces: Iterable[bytes]) -> int:
    count = 0
    for piece in pieces:
        copy = decode_chunk_copy(piece)
        rows = copy.rows()
        count += store_chunk_copy(store, copy, rows, range(len(rows.ids)))
    return count


def _rows(store: HistoryDatabase) -> list[FinishedJob | None]:
    return [store.find(job_id) for job_id in range(1, 201)]


def test_chunks_merged_during_a_copy_are_copied_once(
    tmp_path: Path, store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_to_file_copy, "BYTES_MAX", 1)  # a chunk at a time
    other, last, count = HistoryDatabase(tmp_path / "other.sqlite"), 0, 0
    for _ in range(20):
        found, pieces = read_chunk_copies(store, last, 99)
        assert found is not None
        last, count = found, count + _taken(other, pieces)
    monkeypatch.setattr(merging, "FIRST_PASS", merging.MergePass("merged_to", 16, 2))
    merger = merging.ChunkMerger(HistoryDatabase(tmp_path / "history.sqlite", 0), store, DAY_MS)
    for _ in merger.steps():
        pass
    assert merger.chunks_merged
    monkeypatch.undo()
    left, pieces = read_chunk_copies(store, last, 99)
    assert left is None
    assert count + _taken(other, pieces) == 201
    assert _rows(other) == _rows(store)
    assert len(other.runs("s", None, 1 << 62, 999)) == 200


def test_jobs_that_ended_after_the_index_are_not_copied(
    tmp_path: Path, store: HistoryDatabase
) -> None:
    other = HistoryDatabase(tmp_path / "other.sqlite")
    assert _taken(other, read_chunk_copies(store, 0, 30)[1]) == 150
    seven = other.find(7)
    assert seven is not None and seven.status == "completed"


def test_a_damaged_chunk_is_not_copied(store: HistoryDatabase) -> None:
    store.db.execute("UPDATE chunk SET rows = x'00' WHERE id = 3")
    with pytest.raises(HistoryDamagedError) as caught:
        read_chunk_copies(store, 0, 99)
    assert caught.value.chunk_id == 3


async def test_a_backup_holds_little_of_the_history_in_memory(tmp_path: Path) -> None:
    """A full node has only the reserve of its snapshots left."""
    store, noise = HistoryDatabase(tmp_path / "history.sqlite"), random.Random(1).randbytes(100_000)
    for n in range(1, 41):
        store.write(ended([job(n, n, payload=noise)]), n, durable=False)
        row = step_journals.StoredSteps(n, "default", 9, memoryview(noise))
        step_journals.import_rows(store.db, [row])
    store.close()
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(9))
    frozen = FrozenHistory(history, 99)
    tracemalloc.start()
    try:
        sizes = [measure_chunks(part()).bytes for part in (frozen.stored_chunks, frozen.steps)]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        frozen.close()
        await history.close()
    assert min(sizes) > 4_000_000
    assert peak < 2_500_000


@pytest.mark.parametrize("as_stored", [True, False])
async def test_a_restored_history_omits_jobs_that_are_live_or_newer_than_the_state(
    tmp_path: Path, store: HistoryDatabase, as_stored: bool
) -> None:
    """Checks both backup formats. The file `SINGLE_JOBS` has the earlier one: it is what 0.7.0's
    `FrozenHistory.single_jobs` returned for the fixture `store`."""
    expected = _rows(store)
    store.close()
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(9))
    state = SimpleNamespace(tables=SimpleNamespace(jobs={5: None}), next_job_id=151)
    with (tmp_path / "history.mp").open("w+b") as file:
        frozen = FrozenHistory(history, 99)
        if as_stored:
            file.writelines(frozen.stored_chunks())
        else:
            file.write(gzip.decompress(SINGLE_JOBS.read_bytes()))
        frozen.close()
        file.seek(0)
        assert {row.job_id for rows in read_history(file) for row in rows} == {*range(1, 201)}
        file.seek(0)
        past = HistoryRestorer(tmp_path / "restored.sqlite")
        past.read(file, cast(Any, state))
    past.finish(99, [])
    past.close()
    await history.close()
    restored = HistoryDatabase(tmp_path / "restored.sqlite")
    assert _rows(restored) == [*expected[:4], None, *expected[5:150], *[None] * 50]
    restored.close()
