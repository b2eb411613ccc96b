"""Tests that the hourly and daily totals match the finished jobs, whatever happens to chunks."""

import random
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.clock import ManualClock
from cluster.history import FinishedJob, History, PastAttempt, hourly_and_daily_totals
from cluster.history.chunks import merging
from cluster.history.chunks.merging import ChunkMerger
from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    DUE_STEP_MS,
    HOUR_MS,
    JobTotals,
    RetryTotals,
    TotalsAggregator,
    TotalsKey,
)
from cluster.history.pruning_and_merging import (
    FAST_PAUSE_FACTOR,
    MERGE_PAUSE_FACTOR,
    PRUNE_PAUSE_FACTOR,
    HistoryMaintenance,
)
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.effects import UNDONE_ERROR_TYPE
from tests.history.history_rig import ended, job, tidy

NOW_MS = 40 * DAY_MS


@pytest.fixture
def store(tmp_path: Path) -> HistoryDatabase:
    return HistoryDatabase(tmp_path / "history.sqlite")


def _rows(first: int, count: int, seed: int = 0) -> list[FinishedJob]:
    rng = random.Random(seed)
    return [
        job(
            job_id, job_id, rng.choice(("completed", "completed", "failed")),
            name=rng.choice("ab"), queue=rng.choice(("mail", "red.x")),
            tags=rng.choice(((), ("t",), ("t", "workflow:7"))), run_at_ms=NOW_MS - 70,
            started_ms=NOW_MS, finished_ms=NOW_MS + rng.choice((10, 1_000)),
        )
        for job_id in range(first, first + count)
    ]  # fmt: skip


def _work(merger: ChunkMerger) -> None:
    for _ in merger.steps():
        pass


def _sums(
    store: HistoryDatabase, kind: str = "task", span_ms: int = DAY_MS
) -> dict[TotalsKey, JobTotals]:
    return hourly_and_daily_totals.read(store.db, span_ms, 0, kind)


@pytest.mark.parametrize("is_replay", [False, True])
def test_each_end_of_a_job_is_counted_however_soon_it_came_back(
    store: HistoryDatabase, is_replay: bool
) -> None:
    """Nodes batch their writes differently, but must get the same counts."""
    ends = [job(i, i, "failed") for i in (1, 2, 3)] + [job(i, i + 3, "cancelled") for i in (2, 3)]
    ends += [job(3, 7), job(4, 8)]
    if is_replay:  # These rows were written before a crash, and the log is then replayed.
        store.write(ended(ends[:3]), 3, durable=False)
    for _ in range(1 + is_replay):
        once = ended(ends)
        store.write(store.without_stored(once) if is_replay else once, 8, durable=False)
    _work(ChunkMerger(store, store, DAY_MS))
    assert {key.status: total.jobs for key, total in _sums(store).items()} == {
        "failed": 3, "cancelled": 2, "completed": 2,
    }  # fmt: skip
    rows, _ = store.page(HistoryQuery(), 9, 9)
    assert [(row.job_id, row.status) for row in rows] == [
        (4, "completed"), (3, "completed"), (2, "cancelled"), (1, "failed"),
    ]  # fmt: skip


def test_totals_match_the_jobs(
    tmp_path: Path, store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merging, "FIRST_PASS", merging.MergePass("merged_to", 16, 2))
    merger = ChunkMerger(HistoryDatabase(tmp_path / "history.sqlite", 0), store, DAY_MS)
    rows = _rows(1, 300)
    for start in range(0, 300, 3):  # small chunks, which are merged along the way
        store.write(ended(rows[start : start + 3]), start + 3, durable=False)
        if start % 60 == 0:
            _work(merger)
    _work(merger)
    assert merger.chunks_merged
    for span_ms in (HOUR_MS, DAY_MS):
        found = _sums(store, span_ms=span_ms)
        for key, total in found.items():
            those = [row for row in rows if (row.queue, row.name, row.status) == tuple(key)[1:]]
            assert total.jobs == total.ran == len(those)
            assert total.busy_ms == sum(row.finished_ms - row.started_ms for row in those)
            assert total.waited_ms == 70 * len(those)
        assert sum(total.jobs for total in found.values()) == 300
    tagged = _sums(store, "tag")
    assert {key.name for key in tagged} == {"t"}
    assert sum(total.jobs for total in tagged.values()) == sum("t" in row.tags for row in rows)


@pytest.mark.parametrize("seed", range(5))
def test_totals_from_recent_chunks_match_those_from_the_file(
    store: HistoryDatabase, seed: int
) -> None:
    rng = random.Random(seed)
    for first in range(1, 1000, 100):  # Chunks of dissimilar jobs are not kept in memory.
        like = rng.random() < 0.7
        rows = _rows(first, 1, first) * 100 if like else _rows(first, 100, first)
        rows = [replace(row, job_id=first + at) for at, row in enumerate(rows)]
        if rng.random() < 0.2:
            rows[3] = replace(
                rows[3], paid=7, attempts=(PastAttempt(1, 1, NOW_MS, NOW_MS + 5, "x"),)
            )
        store.write(ended(rows), first, durable=False)
    assert 0 < len(store.recent_chunks) < 10

    found = [*TotalsAggregator(store.db, store.chunk, store.recent_chunks.take).steps()]
    assert found == [*TotalsAggregator(store.db, store.chunk).steps()] != []
    assert not len(store.recent_chunks)


def test_uncounted_ms_reports_jobs_that_are_not_in_the_totals(
    tmp_path: Path, store: HistoryDatabase
) -> None:
    merger = ChunkMerger(HistoryDatabase(tmp_path / "history.sqlite", 0), store, DAY_MS)
    assert hourly_and_daily_totals.uncounted_ms(store.db) == 0
    store.write(ended(_rows(1, 50)), 50, durable=False)
    assert hourly_and_daily_totals.uncounted_ms(store.db) >= NOW_MS
    _work(merger)
    assert hourly_and_daily_totals.uncounted_ms(store.db) == 0


def test_speed_up_shortens_the_pauses_of_the_maintenance(
    tmp_path: Path, store: HistoryDatabase
) -> None:
    for start in range(1, 50, 5):  # a chunk each
        store.write(ended(_rows(start, 5)), start + 5, durable=False)
    upkeep = HistoryMaintenance(tmp_path / "history.sqlite", store, 0, ManualClock(NOW_MS))
    assert upkeep.step() == PRUNE_PAUSE_FACTOR
    assert upkeep.step() == MERGE_PAUSE_FACTOR
    upkeep.speed_up()
    assert upkeep.step() == FAST_PAUSE_FACTOR < MERGE_PAUSE_FACTOR
    upkeep.close()


def test_duration_quantiles_are_accurate_to_ten_percent(store: HistoryDatabase) -> None:
    total = JobTotals(
        spread=hourly_and_daily_totals.histogram_of([10, 20, 1_000]), longest_ms=1_000
    )
    total.add(JobTotals(spread=hourly_and_daily_totals.histogram_of([10, 1_000]), longest_ms=1_000))
    assert total.quantile_ms(0.5) == pytest.approx(20, rel=0.1)
    assert total.quantile_ms(1) == pytest.approx(1_000, rel=0.1)
    assert JobTotals().quantile_ms(0.5) is None


def test_totals_rule_out_a_search_for_an_unseen_pair_of_queue_and_name(
    tmp_path: Path, store: HistoryDatabase
) -> None:
    merger = ChunkMerger(HistoryDatabase(tmp_path / "history.sqlite", 0), store, DAY_MS)
    store.write(ended(_rows(1, 50)), 50, durable=False)
    _work(merger)
    wanted = HistoryQuery(queue="mail", name="z")
    assert hourly_and_daily_totals.no_match_up_to(store.db, "mail", "a") == 0
    assert (
        hourly_and_daily_totals.no_match_up_to(store.db, "mail", "z") == 1
    )  # the whole file, which has one chunk
    assert store.page(wanted, 100, 9) == ([], None)
    late = job(51, 51, "failed", name="z", queue="mail", finished_ms=NOW_MS)
    store.write(ended([late]), 51, durable=False)  # not in the totals yet
    assert [row.job_id for row in store.page(wanted, 100, 9)[0]] == [51]


async def test_a_file_without_sums_gets_them(tmp_path: Path) -> None:
    path = tmp_path / "history.sqlite"
    before = HistoryDatabase(path)
    before.write(ended(_rows(1, 50)), 50, durable=True)
    before.db.execute("DROP TABLE total")
    before.db.execute("DROP TABLE counted")
    before.db.execute("ALTER TABLE progress DROP COLUMN counted_to")
    before.close()
    history = History.open(path, 0, ManualClock(NOW_MS))
    tidy(history)
    found = await history.totals(DAY_MS, 0, "task")
    assert sum(total.jobs for total in found.values()) == 50
    await history.close()


def test_names_are_bounded(store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hourly_and_daily_totals, "NAMES_MAX", 3)
    sums = {(NOW_MS, TotalsKey("task", "q", f"n{n}", "completed")): JobTotals(1) for n in range(9)}
    hourly_and_daily_totals.write_totals(store.db, 0, 1, sums, [])
    hourly_and_daily_totals.write_totals(store.db, 0, 1, sums, [])  # a repeat changes nothing
    found = _sums(store)
    assert len(found) == 4
    assert found[TotalsKey("task", "", "", "completed")].jobs == 6


def test_jobs_beyond_the_limit_of_names_still_count_for_their_tenant(
    store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hourly_and_daily_totals, "NAMES_MAX", 2)
    queues = ("a", "a", "red.x", "red.x", "blue.x", "green.x")
    keys = [TotalsKey("task", queue, f"n{n}", "completed") for n, queue in enumerate(queues)]
    hourly_and_daily_totals.write_totals(
        store.db, 0, 1, {(NOW_MS, key): JobTotals(1) for key in keys}, []
    )
    found = {key[1:3]: total.jobs for key, total in _sums(store).items()}
    assert found == {("a", "n0"): 1, ("a", "n1"): 1, ("red.", ""): 2, ("blue.", ""): 1, ("", ""): 1}


def test_replayed_jobs_with_their_own_tags_do_not_each_read_their_earlier_end(
    store: HistoryDatabase,
) -> None:
    attempts = (PastAttempt(1, 1, NOW_MS, NOW_MS + 100, "failed"),)
    for index, status, failures in (1, "failed", 1), (2, "completed", 0):
        common = {"attempts": attempts, "attempt": index, "failures": failures}
        rows = [job(n, index, status, tags=(f"order-{n}",), **common) for n in range(1, 51)]
        store.write(ended(rows), index, durable=False)
    read = Mock(wraps=store.chunk)
    assert any(TotalsAggregator(store.db, read).steps())
    assert read.call_count <= 3


def test_the_totals_of_many_tags_are_written_in_parts(
    store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hourly_and_daily_totals, "TOTALS_PER_WRITE", 20)
    for index in range(1, 7):
        ids = range(10 * index, 10 * index + 10)
        store.write(ended([job(n, index, tags=(f"order-{n}",)) for n in ids]), index, durable=False)
    batches = filter(None, TotalsAggregator(store.db, store.chunk).steps())
    assert [sum(key.kind == "tag" for _, key in sums) for _, _, sums, _ in batches] == [20] * 3


@pytest.mark.parametrize("at_once", [False, True])
def test_attempts_before_a_manual_retry_are_counted_once(
    store: HistoryDatabase, at_once: bool
) -> None:
    tried = [
        PastAttempt(n, 1, NOW_MS + 1_000 * n, NOW_MS + 1_000 * n + 100 * n, "failed")
        for n in range(1, 4)
    ]
    common = {"name": "a", "run_at_ms": NOW_MS, "payload": b""}
    ends = [
        job(
            7, 10, "failed", attempts=(*tried[:2],), attempt=2, failures=2,
            started_ms=NOW_MS + 2_000, finished_ms=NOW_MS + 2_200, **common,
        ),
        job(
            7, 20, "completed", attempts=(*tried,), attempt=4, failures=1,
            started_ms=NOW_MS + 4_000, finished_ms=NOW_MS + 4_400, **common,
        ),
    ]  # fmt: skip
    for each in [ends] if at_once else [ends[:1], ends[1:]]:
        store.write(ended(each), each[-1].index, durable=False)
    _work(ChunkMerger(store, store, DAY_MS))
    found = {key.status: total.busy_ms for key, total in _sums(store).items()}
    assert found == {"failed": 100 + 200, "completed": 300 + 400}


@pytest.mark.parametrize("seed", range(6))
def test_undone_ends_do_not_count_in_the_totals(tmp_path: Path, seed: int) -> None:
    """This holds however the rows are batched, and if the log is replayed after a crash."""
    rng = random.Random(seed)
    failed = PastAttempt(1, 1, NOW_MS + 10, NOW_MS + 30, "failed")
    tried = {"attempts": (failed,), "attempt": 1, "failures": 1, "started_ms": NOW_MS + 10}
    names = {
        "failed": UNDONE_ERROR_TYPE,
        "completed": "",
    }  # A user's error may also be named UNDONE.
    first = [replace(row, error_type=names[row.status]) for row in _rows(1, 50, seed)]
    first += [replace(row, job_id=row.job_id + 50, **tried) for row in first]
    last = [replace(row, index=300 + row.job_id) for row in first]
    away = [
        replace(
            row, index=100, status=rng.choice(("cancelled", "skipped")), finished_ms=NOW_MS + 99,
            error_type="cancelled",
        )
        for row in first
    ]  # fmt: skip
    undone = [replace(row, index=200, error_type=UNDONE_ERROR_TYPE) for row in away]
    found = []
    for name, rows in (("a", last), ("b", [*away, *undone, *last])):
        store = HistoryDatabase(tmp_path / name)
        merger = ChunkMerger(store, store, DAY_MS)
        at = 0
        while at < len(rows):
            part = rows[at : at + rng.randrange(1, 150)]
            store.write(store.without_stored(ended(part)), part[-1].index, durable=False)
            if rng.random() < 0.5:
                _work(merger)
            at += rng.randint(1, len(part))
        _work(merger)
        found.append([_sums(store, kind) for kind in ("task", "tag")])
    expected, sums = found
    assert sum(total.jobs for total in expected[0].values()) == len(first)
    for one, other in zip(expected, sums, strict=True):
        assert {key: total for key, total in other.items() if total.jobs or total.ran} == one


def test_totals_record_due_times_and_retries(tmp_path: Path, store: HistoryDatabase) -> None:
    merger = ChunkMerger(HistoryDatabase(tmp_path / "history.sqlite", 0), store, DAY_MS)
    first = PastAttempt(1, 1, NOW_MS + 1_000, NOW_MS + 3_000, "failed")
    common = {"name": "a", "queue": "mail", "started_ms": NOW_MS + 9_000, "attempt": 2}
    rows = [
        job(
            1, 1, "completed", created_ms=NOW_MS - HOUR_MS, run_at_ms=NOW_MS + 8_000,
            finished_ms=NOW_MS + 10_000, attempts=(first,), **common,
        ),
        job(2, 2, "completed", run_at_ms=NOW_MS, finished_ms=NOW_MS + 10_000, **common),
    ]  # fmt: skip
    store.write(ended(rows), 2, durable=False)
    _work(merger)
    (hour,) = hourly_and_daily_totals.read_encoded(store.db, HOUR_MS, NOW_MS - 1, "task")
    ((_, total),) = hour.sums()
    assert total.tries == RetryTotals(1, 1, 2_000, 5_000)
    assert total.busy_ms == 4_000
    assert total.due == {(NOW_MS - HOUR_MS) // DUE_STEP_MS: 1, NOW_MS // DUE_STEP_MS: 1}
    (day,) = hourly_and_daily_totals.read_encoded(store.db, DAY_MS, NOW_MS - 1, "task")
    assert [total.due for _, total in day.sums()] == [None]
