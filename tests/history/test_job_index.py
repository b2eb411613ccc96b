"""The job index gives the same answers as a scan, and spares the chunks without a match."""

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cluster.clock import ManualClock
from cluster.history import FinishedJob
from cluster.history.chunks.job_index import INDEXED_BIT
from cluster.history.pruning_and_merging import HistoryMaintenance
from cluster.history.record_types import HistoryQuery
from cluster.history.retention.policy import DAY_MS, Retention
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates
from cluster.machine.stored.jobs.tables.notes import Notes, Search
from cluster.settings.retention_rules import parse_rule
from tests.history.history_rig import ended, job


@pytest.fixture
def store(tmp_path: Path) -> Iterator[HistoryDatabase]:
    with closing(HistoryDatabase(tmp_path / "history.sqlite", 0)) as opened:
        yield opened


def maintain(store: HistoryDatabase, *rules: str) -> int:
    """Run the maintenance, and return the size of the index."""
    with closing(HistoryMaintenance(store._path, store, 0, ManualClock(9 * DAY_MS))) as upkeep:
        upkeep.retain(Retention(0, tuple(map(parse_rule, rules))))
        while upkeep.step():
            pass
    return int(store.db.execute("SELECT total(length(postings)) FROM job_term").fetchone()[0])


def search(store: HistoryDatabase, query: HistoryQuery) -> list[int]:
    found, before = list[int](), 1 << 62
    while before is not None:
        rows, before = store.page(query, before, 500)
        found += [row.job_id for row in rows]
    return found


def order(job_id: int, number: int, status: str, customer: int) -> FinishedJob:
    notes = Notes("", {"customer": f"c{customer}", "shop": "one"}).text
    times = {"created_ms": number, "finished_ms": number + 5}
    return job(job_id, number, status, notes=notes, unique_key=f"o{number}\nsend", **times)


def of_customer(customer: int, status: str | None = None) -> HistoryQuery:
    return HistoryQuery(
        status, notes=Search.of([("shop", "one"), ("customer", f"c{customer}")], [])
    )


def test_a_search_reads_only_chunks_with_a_match(
    store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every chunk has every customer and one failure."""
    for band in range(1, 41):
        statuses = ["failed" if n == band else "completed" for n in range(100)]
        rows = [order(band << 12 | n, band * 100 + n, statuses[n], n) for n in range(100)]
        store.write(ended(rows), band, durable=False)
    maintain(store)
    read, chunk = list[int](), store.chunk
    monkeypatch.setattr(store, "chunk", lambda chunk_id: read.append(chunk_id) or chunk(chunk_id))
    for query in (
        of_customer(7, "failed"),
        HistoryQuery(name="send", keys_and_dates=KeysAndDates("o707")),
        HistoryQuery(keys_and_dates=KeysAndDates(created=(707, 708))),
        HistoryQuery(keys_and_dates=KeysAndDates(finished=(712, 713))),
    ):
        read.clear()
        assert (search(store, query), read) == ([7 << 12 | 7], [7])


def test_answers_stay_right_through_indexing_merging_and_pruning(store: HistoryDatabase) -> None:
    rng, latest, job_id = random.Random(1), dict[int, FinishedJob](), 1

    def check() -> None:
        for _ in range(4):
            number = rng.choice([*latest.values()]).index
            for query in (
                of_customer(rng.randrange(40), rng.choice([None, "failed", "completed"])),
                HistoryQuery(keys_and_dates=KeysAndDates(f"o{number}")),
                HistoryQuery(keys_and_dates=KeysAndDates(created=(number, number + 30))),
            ):
                assert search(store, query) == [
                    i
                    for i, row in sorted(latest.items(), reverse=True)
                    if query.accepts(row.status, row.queue, row.name, row.tags, row.notes)
                    and query.accepts_keys_and_dates(row)
                ]

    for number in range(1, 701):
        job_id += rng.choices([1, 5_000, 3_000_000], [200, 2, 1])[0]
        failed = [i for i, row in latest.items() if row.status == "failed"]
        chosen = rng.choice(failed) if failed and number % 30 == 0 else job_id
        row = order(chosen, number, "completed" if number % 13 else "failed", rng.randrange(40))
        latest[chosen] = (
            row if number % 7 else job(chosen, number, created_ms=number, finished_ms=1)
        )
        store.write(ended([latest[chosen]]), number, durable=False)
        if number == 300:  # An earlier release has written these chunks.
            store.db.execute(f"UPDATE chunk SET statuses = statuses & ~{INDEXED_BIT}")
            store.db.execute("DELETE FROM band_time")
            check()
    size = maintain(store)
    assert store.db.execute("SELECT count(*) FROM chunk").fetchone()[0] < 300
    check()
    assert maintain(store) == size, "merged chunks are not indexed again"
    assert maintain(store, "*:completed=1d") < size / 4
    latest = {i: row for i, row in latest.items() if row.status == "failed"}
    check()
    assert maintain(store, "*:*=1d") == 0


def test_the_index_finds_jobs_by_their_parent_and_ancestry(store: HistoryDatabase) -> None:
    for band in range(1, 41):
        notes = [Notes(parent=band * 100 + n, ancestry={"user": f"{n:016x}"}) for n in range(100)]
        rows = [job(band << 12 | n, n, "completed", notes=notes[n].text) for n in range(100)]
        store.write(ended(rows), band, durable=False)
    assert maintain(store)
    assert search(store, HistoryQuery(notes=Search(parents=frozenset([307])))) == [3 << 12 | 7]
    of_parents = Search(parents=frozenset([307, 308, 4099, 9999]))
    children = [40 << 12 | 99, 3 << 12 | 8, 3 << 12 | 7]
    assert search(store, HistoryQuery(notes=of_parents)) == children
    of_ancestor = Search(ancestry=(("user", f"{7:016x}"),))
    assert len(search(store, HistoryQuery(notes=of_ancestor))) == 40


def test_a_scrub_removes_expired_jobs_from_a_chunk_with_younger_ones(
    store: HistoryDatabase,
) -> None:
    rows = [order(4_096 + n, 8 * DAY_MS + n * 1_000 - 50_500, "completed", 1) for n in range(100)]
    store.write(ended(rows), 1, durable=False)
    with closing(HistoryMaintenance(store._path, store, DAY_MS, ManualClock(9 * DAY_MS))) as upkeep:
        while upkeep.step():
            pass
        assert len(search(store, of_customer(1))) == 100
        steps = upkeep.pruner.expire_all(9 * DAY_MS)
        while upkeep.run_step_of(steps):
            pass
    assert search(store, of_customer(1)) == [each.job_id for each in rows[:50:-1]]
