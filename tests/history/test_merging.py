"""Tests that merging small chunks loses, duplicates or changes no row, even under faults."""

import random
import shutil
import sqlite3
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.clock import ManualClock
from cluster.history import FinishedJob, History, PastAttempt
from cluster.history.chunks import merging
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.chunks.inserts import BAND_BITS, ChunkInserter
from cluster.history.chunks.merging import ChunkMerger
from cluster.history.pruning_and_merging import HistoryMaintenance
from cluster.history.record_types import HistoryError, HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from cluster.history.transfer import transfer_message as cutting
from cluster.history.transfer.transfer_message import TransferCodec
from tests.history.history_rig import ended, job, lot, tidy

HOUR_MS = 3_600_000
NOW_MS = 1_700_000_000_000
ID_MAX = 1 << 62
STRETCH = 64  # chunks


@pytest.fixture(autouse=True)
def short_stretches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merging, "FIRST_PASS", merging.FIRST_PASS._replace(chunks_max=STRETCH))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history.sqlite"


@pytest.fixture
def store(path: Path) -> Iterator[HistoryDatabase]:
    opened = HistoryDatabase(path)
    yield opened
    opened.close()


def some_job(rng: random.Random, job_id: int, index: int, every_ms: int) -> FinishedJob:
    fields: dict[str, object] = {"finished_ms": NOW_MS + index * every_ms, "created_ms": NOW_MS}
    fields["payload"] = rng.randbytes(rng.randrange(40))
    if rng.random() < 0.2:
        fields |= {"tags": ("a", f"t{rng.randrange(3)}"), "queue": "mail", "output": b"1"}
    if job_id % 5 == 0:
        fields |= {"schedule_id": "s", "attempts": (PastAttempt(1, 2, 3, 4, "failed", "E", "no"),)}
    return job(job_id, index, rng.choice(("completed", "failed")), **fields)


def at_an_ordinary_pace(
    store: HistoryDatabase, jobs: int, seed: int = 1, every_ms: int = 300, reach: int = 50
) -> list[FinishedJob]:
    """Writes jobs one at a time, some twice. Returns each job's last row, highest id first."""
    rng = random.Random(seed)
    waiting, found = list(range(1, jobs + reach)), dict[int, FinishedJob]()
    for index in range(1, jobs + 1):
        again = [row.job_id for row in found.values() if row.status == "failed"][-9:]
        is_again = again and rng.random() < 0.05
        job_id = rng.choice(again) if is_again else waiting.pop(rng.randrange(reach))
        found[job_id] = some_job(rng, job_id, index, every_ms)
        store.write(ended([found[job_id]]), index, durable=False, complete_to=index)
    return [found[job_id] for job_id in sorted(found, reverse=True)]


def chunks(store: HistoryDatabase) -> int:
    (count,) = store.db.execute("SELECT count(*) FROM chunk").fetchone()
    return int(count)


def listed(store: HistoryDatabase, query: HistoryQuery = HistoryQuery()) -> list[FinishedJob]:  # noqa: B008
    rows, before_id = list[FinishedJob](), ID_MAX
    while before_id is not None:
        page, before_id = store.page(query, before_id, 500)
        rows += page
    return rows


def merge(path: Path, store: HistoryDatabase, span_ms: int = HOUR_MS) -> ChunkMerger:
    reader = HistoryDatabase(path, cache_bytes=0)
    merger = ChunkMerger(reader, store, span_ms)
    for _ in merger.steps():
        pass
    reader.close()
    return merger


@pytest.mark.parametrize("seed", range(3))
def test_many_small_chunks_become_a_few_with_the_same_rows(
    path: Path, store: HistoryDatabase, seed: int
) -> None:
    expected = at_an_ordinary_pace(store, 3 * STRETCH + 9, seed)
    ends = store.db.execute("SELECT sum(jobs) FROM chunk").fetchone()
    merge(path, store)
    assert chunks(store) < 9 + 9  # 9 chunks of an unfilled stretch, and a few merged ones
    assert store.db.execute("SELECT sum(jobs) FROM chunk").fetchone() == ends
    assert listed(store) == expected
    assert [store.find(row.job_id) for row in expected] == expected
    assert [row.job_id for row in store.runs("s", None, ID_MAX, 9999)] == [
        row.job_id for row in expected if row.schedule_id
    ]
    for query in (
        HistoryQuery("failed"),
        HistoryQuery(tag="t1"),
        HistoryQuery(queue="mail", status="completed"),
    ):
        wanted = [r for r in expected if query.accepts(r.status, r.queue, r.name, r.tags)]
        assert listed(store, query) == wanted


def test_merged_chunks_are_not_read_or_merged_again(
    path: Path, store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_an_ordinary_pace(store, 2 * STRETCH)
    assert merge(path, store).chunks_merged >= 2 * STRETCH - 10
    monkeypatch.setattr(ChunkMerger, "_merge", None)
    assert merge(path, store).chunks_merged == 0


def test_jobs_of_many_bands_are_merged_by_the_second_pass(
    path: Path, store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merging, "STRETCH_ROWS", 4 * STRETCH)
    rng = random.Random(1)
    ids = rng.sample(range(50 << BAND_BITS), 4 * STRETCH)  # five in each band
    rows = [job(job_id, index, finished_ms=NOW_MS) for index, job_id in enumerate(ids, 1)]
    for row in rows:
        store.write(ended([row]), row.index, durable=False)
    merge(path, store)
    assert chunks(store) <= 50
    assert listed(store) == sorted(rows, key=lambda row: -row.job_id)


def test_a_merged_chunk_spans_a_limited_time(path: Path, store: HistoryDatabase) -> None:
    """Otherwise one younger job would keep all the old jobs of its chunk from being pruned."""
    at_an_ordinary_pace(store, 200, every_ms=HOUR_MS // 20)
    merge(path, store, span_ms=HOUR_MS)
    assert 10 <= chunks(store) < 50
    assert store.prune(NOW_MS + 5 * HOUR_MS, 10_000)[0] >= 4
    left = [row.finished_ms for row in listed(store)]
    assert min(left) >= NOW_MS + 4 * HOUR_MS


def test_the_size_of_a_merged_chunk_is_limited(path: Path, store: HistoryDatabase) -> None:
    payload = bytes(145_000)  # It compresses to almost nothing. Seven fit into a chunk.
    rows = [job(n, n, finished_ms=NOW_MS, payload=payload) for n in range(1, STRETCH + 1)]
    for row in rows:
        store.write(ended([row]), row.index, durable=False)
    merge(path, store)
    assert chunks(store) == STRETCH // 7 + 1
    assert listed(store) == rows[::-1]


def test_a_failed_merge_leaves_the_old_chunks(
    path: Path, store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    expected = at_an_ordinary_pace(store, STRETCH)
    before = chunks(store)

    def fail(*_: object) -> None:
        raise sqlite3.OperationalError("database or disk is full")

    with monkeypatch.context() as broken:
        broken.setattr(ChunkInserter, "done", fail)
        with pytest.raises(sqlite3.OperationalError):
            merge(path, store)
    assert chunks(store) == before
    assert listed(store) == expected
    merge(path, store)
    assert listed(store) == expected
    assert chunks(store) < before // 4


def test_a_chunk_pruned_during_a_merge_is_not_brought_back(
    path: Path, store: HistoryDatabase
) -> None:
    at_an_ordinary_pace(store, STRETCH, every_ms=1000)
    reader = HistoryDatabase(path, cache_bytes=0)
    steps = ChunkMerger(reader, store, HOUR_MS).steps()
    for _ in range(2):
        next(steps)  # some are read, none is replaced yet
    assert chunks(store) == STRETCH
    assert store.prune(NOW_MS + 10_000, 10_000) == (9, 0)
    for _ in steps:
        pass
    assert min(row.finished_ms for row in listed(store)) == NOW_MS + 10_000
    reader.close()


def test_a_reader_finds_a_job_whose_chunk_is_merged_meanwhile(
    path: Path, store: HistoryDatabase
) -> None:
    expected = at_an_ordinary_pace(store, STRETCH)
    reader = HistoryDatabase(path)
    read, merged = reader.chunk, list[int]()

    def read_late(chunk_id: int) -> Chunk:
        """Merges between the reader's lookup of the chunk id and its read of the chunk."""
        if not merged:
            merged.append(merge(path, store).chunks_merged)
        return read(chunk_id)

    reader.chunk = read_late  # type: ignore[method-assign]
    assert reader.find(expected[5].job_id) == expected[5]
    assert merged[0] > STRETCH // 2
    assert listed(reader) == expected
    reader.close()


async def test_a_peer_goes_on_fetching_while_chunks_are_merged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cutting, "ROWS_MAX", 30)
    source, target = (History.open(tmp_path / name / "h.sqlite", 0) for name in ("a", "b"))
    rng, seal = random.Random(3), TransferCodec("c1", None)
    jobs = rng.sample(range(1, 9_000), 2 * STRETCH)
    for index, job_id in enumerate(jobs, 1):
        source.add(index, lot([some_job(rng, job_id, index, 300)]))
        await source.flushed(index)
    target.skip_to(len(jobs), NOW_MS + HOUR_MS)
    await target.flushed(len(jobs))
    pieces = 0
    while target.gaps:
        gap = target.gaps[0]
        sealed = b"".join(await source.exchange.next_message(seal, gap.start, gap.last_index, 0))
        await target.exchange.store_message(seal, gap.start, sealed)
        pieces += 1
        if pieces == 2:
            tidy(source)
            assert source.stats()["merged_chunks"]
    assert pieces >= 4
    assert await target.list(limit=999) == await source.list(limit=999)
    assert target.stats()["rows_fetched"] == len(jobs)
    for history in (source, target):
        await history.close()


def test_a_damaged_chunk_is_left_for_its_readers_to_find(
    path: Path, store: HistoryDatabase
) -> None:
    at_an_ordinary_pace(store, STRETCH)
    store.db.execute("UPDATE chunk SET rows = x'00' WHERE id = 7")
    merge(path, store)
    assert store.db.execute("SELECT hex(rows) FROM chunk WHERE id = 7").fetchone() == ("00",)
    with pytest.raises(HistoryError, match="checksum"):
        listed(store)


def test_a_power_failure_at_any_moment_loses_nothing(
    tmp_path: Path, store: HistoryDatabase
) -> None:
    """Any prefix of the unsynced write-ahead log may survive, so the test opens each prefix."""
    expected = at_an_ordinary_pace(store, STRETCH)
    store.write(ended([]), STRETCH, durable=True, complete_to=STRETCH)
    path = tmp_path / "history.sqlite"
    log = path.with_name("history.sqlite-wal")
    store.db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    store.db.execute("PRAGMA wal_autocheckpoint = 0")
    merge(path, store)
    written, page_bytes = log.read_bytes(), 4096
    (tmp_path / "after").mkdir()
    counts = set()
    frames = (len(written) - 32) // (page_bytes + 24)
    assert frames > 5
    for frame in range(frames + 1):
        left = tmp_path / "after" / path.name
        shutil.copy(path, left)
        left.with_name(log.name).write_bytes(written[: 32 + frame * (page_bytes + 24)])
        after = HistoryDatabase(left)
        assert listed(after) == expected
        assert after.write_progress()[:2] == (STRETCH, STRETCH)
        counts.add(chunks(after))
        after.close()
    assert len(counts) >= 2  # before and after a replacement


def test_pruning_goes_in_growing_steps_and_then_rests(path: Path, store: HistoryDatabase) -> None:
    clock = ManualClock(NOW_MS)
    at_an_ordinary_pace(store, 100)
    upkeep = HistoryMaintenance(path, store, HOUR_MS, clock)
    clock.advance(2 * HOUR_MS)
    assert upkeep.step() > 0
    assert upkeep.stats()["pruned_chunks"] == 16
    while upkeep.step():
        pass
    assert chunks(store) == 0
    assert upkeep.stats() == {"pruned_chunks": 100, "merged_chunks": 0}
    upkeep.close()
