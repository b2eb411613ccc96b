"""Tests that a search reads the chunks with matching jobs, and few others."""

from pathlib import Path

import pytest

from cluster.history.chunks import chunk_signatures_for_search
from cluster.history.chunks.merging import ChunkMerger
from cluster.history.hourly_and_daily_totals import DAY_MS
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.stored.jobs.tables.notes import Notes, Search
from cluster.machine.stored.queues.rows import QueueSet
from tests.history.history_rig import ended, job

CHUNKS = 40
OF_RED = QueueSet(beginnings=("red.",))


@pytest.fixture
def store(tmp_path: Path) -> HistoryDatabase:
    """Each chunk has a failed job, a job in the queue `mail` and a job with the tag `eu`. Only the
    first chunk has one job with all three properties."""
    store = HistoryDatabase(tmp_path / "history.sqlite", cache_bytes=0)
    for n in range(CHUNKS):
        first = (n + 1) << 12
        rows = [job(first, n, "failed"), job(first + 1, n, queue="mail")]
        rows.append(job(first + 2, n, tags=("eu",)))
        if not n:
            rows.append(job(first + 3, n, "failed", queue="mail", tags=("eu",), name="rare"))
        store.write(ended(rows), n, durable=False)
    for _ in ChunkMerger(store, store, DAY_MS).steps():
        pass
    return store


@pytest.mark.parametrize(
    "query",
    [HistoryQuery("failed", "mail"), HistoryQuery("failed", tag="eu"),
     HistoryQuery(None, "mail", None, "eu"),
     HistoryQuery("failed", "mail", "rare", "eu"), HistoryQuery("completed", "mail", None, "eu")],
)  # fmt: skip
def test_chunks_where_no_single_job_matches_all_filters_are_not_read(
    store: HistoryDatabase, query: HistoryQuery, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[int] = []
    chunk = store.chunk
    monkeypatch.setattr(store, "chunk", lambda chunk_id: read.append(chunk_id) or chunk(chunk_id))
    found, _ = store.page(query, 1 << 62, 100)
    assert [row.job_id for row in found] == ([] if query.status == "completed" else [4099])
    assert read == [1]


def test_other_tenants_chunks_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = HistoryDatabase(tmp_path / "history.sqlite", cache_bytes=0)
    for n in range(CHUNKS):
        whose = "blue" if n else "red"
        store.write(ended([job(n + 1 << 12, n, queue=f"{whose}.mail")]), n, durable=False)
    read: list[int] = []
    chunk = store.chunk
    monkeypatch.setattr(store, "chunk", lambda chunk_id: read.append(chunk_id) or chunk(chunk_id))
    found, _ = store.page(HistoryQuery(queues=OF_RED), 1 << 62, 100)
    assert ([row.job_id for row in found], read) == ([1 << 12], [1])


def test_signatures_are_pruned_with_their_chunks(store: HistoryDatabase) -> None:
    store.prune(1, CHUNKS - 1)
    assert store.db.execute("SELECT count(*) FROM signature").fetchone() == (1,)


def test_a_chunk_with_too_many_distinct_labels_has_no_signature() -> None:
    names = [f"task-{n}" for n in range(chunk_signatures_for_search.BYTES_MAX)]
    columns = ["completed"] * len(names), ["default"] * len(names), names, [()] * len(names)
    assert chunk_signatures_for_search.compute(*columns) is None


@pytest.mark.parametrize(
    "wanted",
    [Search.of([("order", "7")], []), Search.of([], ["seven"]), Search.of([], ["of", "7"])],
)
def test_a_search_by_notes_reads_the_chunks_that_have_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wanted: Search
) -> None:
    """The search also covers chunks that are not indexed yet, and skips those without notes."""
    store = HistoryDatabase(tmp_path / "history.sqlite", cache_bytes=0)
    for n in range(CHUNKS):
        said = "Seven, of 7" if n == 7 else "others"
        text = Notes(said, {"order": str(n)}).text if n % 2 else b""
        store.write(ended([job(n + 1 << 12, n, notes=text)]), n, durable=False)
    read: list[int] = []
    chunk = store.chunk
    monkeypatch.setattr(store, "chunk", lambda chunk_id: read.append(chunk_id) or chunk(chunk_id))
    found, _ = store.page(HistoryQuery(notes=wanted), 1 << 62, 100)
    assert ([row.job_id for row in found], read) == ([8 << 12], [8])
    store.prune(1, CHUNKS)
    assert store.db.execute("SELECT count(*) FROM noted").fetchone() == (0,)


def test_the_index_alone_answers_a_search_without_matches(
    store: HistoryDatabase, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search examines no chunk, but still finds a chunk that is written later."""
    asked: list[str] = []
    read = store._read
    monkeypatch.setattr(store, "_read", lambda sql, args=(): asked.append(sql) or read(sql, args))
    for query in (
        HistoryQuery(name="none"),
        HistoryQuery("cancelled"),
        HistoryQuery(queues=OF_RED),
    ):
        asked.clear()
        assert store.page(query, 1 << 62, 9) == ([], None)
        assert not [sql for sql in asked if "first_id" in sql]
    store.write(ended([job(7, 99, "cancelled", name="none", queue="red.mail")]), 99, durable=False)
    for query in (
        HistoryQuery(name="none"),
        HistoryQuery("cancelled"),
        HistoryQuery(queues=OF_RED),
    ):
        assert [row.job_id for row in store.page(query, 1 << 62, 9)[0]] == [7]


def test_the_index_drops_pruned_chunks(store: HistoryDatabase) -> None:
    """The next pass of the merger removes them."""
    for n in range(40, 80):
        store.write(ended([job(n + 1 << 12, n, finished_ms=9)]), n, durable=False)
    store.prune(5, 99)
    for _ in ChunkMerger(store, store, DAY_MS).steps():
        pass
    assert store.db.execute("SELECT min(block) FROM posting").fetchone() == (41 >> 5,)
