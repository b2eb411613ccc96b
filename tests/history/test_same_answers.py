"""Tests that queries give the same results however jobs are spread over the buffer and chunks."""

from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.history import FinishedJob, PastAttempt
from cluster.history import hourly_and_daily_totals as booking
from cluster.history.background_writer import WriteBuffer
from cluster.history.chunks import inverted_index as postings
from cluster.history.chunks.inserts import BAND_BITS
from cluster.history.hourly_and_daily_totals import TotalsAggregator
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.stored.jobs.tables.notes import Notes, Search
from cluster.machine.stored.queues.rows import QueueSet
from tests import nightly
from tests.history.history_rig import STATUSES, ended, finished, job

NAMES, QUEUES, TAGS, SCHEDULES = (
    ("send", "resize"),
    ("default", "mail", "red.mail", "red.mail.eu"),
    ("eu", "us"),
    ("s", "t"),
)
QUERIES = [
    HistoryQuery(*values)
    for values in product((None, *STATUSES), (None, "mail"), (None, "send"), (None, "eu", "e"))
] + [
    HistoryQuery(status, notes=Search.of(metadata, words))
    for status, metadata, words in product(
        (None, "failed"), ((), (("order", "4"),), (("order", "4"), ("a", ""))), ((), ("may",))
    )
    if metadata or words
]
QUERIES += [
    HistoryQuery(status, queues=QueueSet(frozenset(names), beginnings))
    for status, names, beginnings in product(
        (None, "failed"), ((), ("mail",)), ((), ("red.",), ("red.mail.",), ("red.m", "d"))
    )
    if names or beginnings
]
NOTES = [
    Notes(description, metadata).text
    for description, metadata in product(
        ("", "Of May", 'maybe "order":"4"'), ({}, {"order": "4"}, {"order": "42", "a": ""})
    )
] + [Notes("may", {"a": "", "order": "4"}).text]

times = st.sampled_from((0, 5, 1_700_000_000_000, 1_700_000_000_007, (1 << 53) - 1))  # as commands
attempts = st.builds(PastAttempt, st.integers(1, 9), st.integers(0, 3), times, times, st.text())
common = {
    "status": st.sampled_from(STATUSES),
    "name": st.sampled_from(NAMES),
    "queue": st.sampled_from(QUEUES),
    "tags": st.lists(st.sampled_from(TAGS), max_size=2, unique=True).map(tuple),
    "finished_ms": times,
    "created_ms": times,
    "attempt": st.integers(0, 1 << 20),
    "worker_id": st.integers(0, 70_000),
    "payload": st.binary(max_size=9),
    "output": st.none() | st.binary(max_size=9),
}
rare = {
    "failures": st.integers(0, 300),
    "error_type": st.text(max_size=4),
    "log": st.text(max_size=9),
    "schedule_id": st.sampled_from(SCHEDULES),
    "nominal_ms": times,
    "unique_key": st.text(max_size=4),
    "expires_at_ms": times,
    "deadline_ms": times,
    "attempts": st.lists(attempts, max_size=2).map(tuple),
    "notes": st.sampled_from(NOTES),
}
# Small ids that often repeat, and ids at the edge of a band.
job_ids = st.integers(1, 40) | st.integers(-3, 3).map(lambda n: (1 << BAND_BITS) + n)
kinds = st.fixed_dictionaries(common) | st.fixed_dictionaries(common, optional=rare)
lots = st.lists(st.tuples(kinds, st.lists(job_ids, max_size=30, unique=True)), max_size=6)


def rows_of(lots: list[tuple[dict[str, object], list[int]]]) -> list[FinishedJob]:
    """Returns the rows of each log entry, with the entry's index. A job that ends again keeps its
    schedule and nominal time."""
    occasions: dict[int, dict[str, object]] = {}
    return [
        job(job_id, index, **fields | occasions.setdefault(job_id, _occasion(fields)))  # type: ignore[arg-type]
        for index, (fields, ids) in enumerate(lots, 1)
        for job_id in ids
    ]


def _occasion(fields: dict[str, object]) -> dict[str, object]:
    return {"schedule_id": "", "nominal_ms": 0} | {
        name: fields[name] for name in ("schedule_id", "nominal_ms") if name in fields
    }


def latest(rows: Sequence[FinishedJob]) -> list[FinishedJob]:
    """Returns the last row of each job, highest id first, as a query should."""
    by_id = {row.job_id: row for row in sorted(rows, key=lambda row: row.index)}
    return [by_id[job_id] for job_id in sorted(by_id, reverse=True)]


def matching(rows: Sequence[FinishedJob], query: HistoryQuery) -> list[FinishedJob]:
    return [
        row for row in rows if query.accepts(row.status, row.queue, row.name, row.tags, row.notes)
    ]


def pages(store: HistoryDatabase, query: HistoryQuery, limit: int) -> Iterator[FinishedJob]:
    before_id: int | None = 1 << 62
    while before_id is not None:
        rows, before_id = store.page(query, before_id, limit)
        yield from rows


def count(store: HistoryDatabase) -> None:
    """Updates the totals and the search index, as the background maintenance does."""
    for counted in TotalsAggregator(store.db, store.chunk).steps():
        if counted is not None:
            booking.write_totals(store.db, *counted)
    while found := postings.pending_postings(store.db):
        postings.write_postings(store.db, *found)


def check(store: HistoryDatabase, expected: list[FinishedJob]) -> None:
    for row in expected:
        assert store.find(row.job_id) == row
    for query in QUERIES:
        assert list(pages(store, query, 7)) == matching(expected, query)
    for schedule_id, nominal_ms in product(SCHEDULES, (None, 5)):
        of_it = [row for row in expected if row.schedule_id == schedule_id]
        wanted = [row for row in of_it if nominal_ms in (None, row.nominal_ms)]
        assert store.runs(schedule_id, nominal_ms, 1 << 62, 1_000) == wanted


@settings(max_examples=nightly.size(25, 60), deadline=None, derandomize=True)
@given(lots, st.integers(0, 100))
def test_queries_of_the_file_match_a_plain_list_of_rows(
    lots: list[tuple[dict[str, object], list[int]]], share: int
) -> None:
    rows = rows_of(lots)
    expected = latest(rows)
    cut = len(rows) * share // 100
    with TemporaryDirectory() as folder:
        at_once, in_two = (
            HistoryDatabase(Path(folder) / name) for name in ("a.sqlite", "b.sqlite")
        )
        at_once.write(ended(rows), 9, durable=False)
        check(at_once, expected)
        count(at_once)
        check(at_once, expected)
        in_two.write(ended(rows[:cut]), 9, durable=False)
        count(in_two)
        in_two.write(ended(rows[cut:]), 9, durable=False)
        check(in_two, expected)
        assert len(in_two.without_stored(ended(rows))) == 0
        at_once.close()
        in_two.close()


@settings(max_examples=nightly.size(25, 60), deadline=None, derandomize=True)
@given(lots, st.integers(1, 60))
def test_queries_of_the_buffer_match_a_plain_list_of_rows(
    lots: list[tuple[dict[str, object], list[int]]], before_id: int
) -> None:
    rows = rows_of(lots)
    expected = latest(rows)
    buffer = WriteBuffer()
    for row in rows:
        buffer.add(row.index, [finished(row)])
        assert buffer.find(row.job_id) == row
    for query in QUERIES:
        assert list(buffer.newest(query, 1 << 62)) == matching(expected, query)
    below = [row for row in expected if row.job_id < before_id]
    assert list(buffer.newest(HistoryQuery(), before_id)) == below
    for schedule_id, nominal_ms in product(SCHEDULES, (None, 5)):
        found = {row.job_id: row for row in buffer.runs(schedule_id, nominal_ms, before_id)}
        of_it = [row for row in below if row.schedule_id == schedule_id]
        assert found == {row.job_id: row for row in of_it if nominal_ms in (None, row.nominal_ms)}
