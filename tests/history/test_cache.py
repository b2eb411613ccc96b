"""Tests that the limit of the chunk cache really limits its memory."""

import gc
import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.history import FinishedJob, PastAttempt
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from tests.history.history_rig import ended, job

JOBS = 300
NOW_MS = 1_700_000_000_000


def plain(rng: random.Random, number: int) -> FinishedJob:
    times = {"finished_ms": NOW_MS + number * 331, "started_ms": NOW_MS + number * 330}
    return job(number, number, payload=b'{"user": %d}' % rng.randrange(10**9), **times)


def rich(rng: random.Random, number: int) -> FinishedJob:
    attempts = (PastAttempt(1, 2, 3, 4, "failed", "E", f"no {number}"),)
    text = {"tags": ("a", f"t{number}"), "error_message": f"error {number}" * 5}
    return job(number, number, "failed", payload=rng.randbytes(99), attempts=attempts, **text)


@pytest.fixture
def traced() -> Iterator[None]:
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.parametrize("kind", [plain, rich])
@pytest.mark.parametrize("rows_per_chunk", [1, JOBS])
def test_cached_bytes_is_close_to_the_real_memory_use(
    tmp_path: Path, traced: None, kind: type, rows_per_chunk: int
) -> None:
    rng, store = random.Random(1), HistoryDatabase(tmp_path / "history.sqlite")
    for first in range(1, JOBS + 1, rows_per_chunk):
        rows = [kind(rng, number) for number in range(first, first + rows_per_chunk)]
        store.write(ended(rows), first, durable=False)
    del rows
    questions = (lambda: find_some(store), lambda: list_all(store))
    for count in (1, 2):
        for question in questions[:count]:
            question()
        gc.collect()
        # No statement may run between the measurements, because sqlite3 frees memory in bursts.
        cached, before = store.cached_bytes, tracemalloc.get_traced_memory()[0]
        store.forget()
        gc.collect()
        used = before - tracemalloc.get_traced_memory()[0]
        assert used / 1.3 < cached < used * 1.6
    store.close()


def find_some(store: HistoryDatabase) -> None:
    for job_id in range(1, JOBS, 20):
        store.find(job_id)


def list_all(store: HistoryDatabase) -> None:
    before_id: int | None = JOBS + 1
    while before_id is not None:
        _, before_id = store.page(HistoryQuery(), before_id, 100)


def test_the_cache_evicts_chunks_to_stay_within_its_limit(tmp_path: Path) -> None:
    store = HistoryDatabase(tmp_path / "history.sqlite", cache_bytes=100_000)
    rng = random.Random(1)
    rows = [rich(rng, number) for number in range(1, JOBS + 1)]
    for row in rows:
        store.write(ended([row]), row.index, durable=False)
    for _ in range(2):
        assert [store.find(row.job_id) for row in rows] == rows
        assert 90_000 < store.cached_bytes <= 100_000
    store.forget()
    assert store.cached_bytes == 0
    store.close()


def test_a_replay_does_not_hold_all_stored_chunks_in_memory(tmp_path: Path, traced: None) -> None:
    store = HistoryDatabase(tmp_path / "history.sqlite", cache_bytes=0)
    log = "x" * 100_000
    rows = [job(number, number, "failed", log=log) for number in range(1, 51)]
    for row in rows[:-1]:
        store.write(ended([row]), row.index, durable=False)
    replayed = ended(rows)
    tracemalloc.clear_traces()
    assert store.without_stored(replayed).ids == [50]
    assert tracemalloc.get_traced_memory()[1] < 15 * len(log)
    store.close()


def test_a_replay_reads_only_the_chunks_that_may_hold_its_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = HistoryDatabase(tmp_path / "history.sqlite")
    for first in (1, 3, 5, 7):
        store.write(ended([job(first), job(first + 1)]), 1, durable=False)
    read, chunk = list[int](), store.chunk
    monkeypatch.setattr(store, "chunk", lambda chunk_id: read.append(chunk_id) or chunk(chunk_id))
    assert not store.without_stored(ended([job(4), job(5)]))
    assert len(read) == 2
    store.close()
