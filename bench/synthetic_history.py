"""Writes a history file with millions of finished jobs directly, without running any job.

Four jobs end per second, which is ten million in thirty days. Larger histories are denser. There
are 200 tasks in 20 queues, one job in fifty failed, and one in 100,000 has the task `rare`. Only
the first half million are generated, because fifty million would take an hour. The rest are copies
with later ids and times.
"""

import random
import sqlite3
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from msgspec import msgpack

from cluster.history import hourly_and_daily_totals
from cluster.history.chunks import chunk_codec, chunk_signatures_for_search, inverted_index
from cluster.history.chunks.chunk_codec import Chunk, ColumnValues
from cluster.history.chunks.inserts import ChunkInserter
from cluster.history.job_rows_to_records import spec_bytes
from cluster.history.schema import transaction
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.stored.jobs.attempt_cost import Spent, WorkerPrice
from cluster.machine.stored.jobs.rows import JobSpec

ROWS = 1_024  # Jobs per chunk, as after the history's maintenance.
SPAN_MS = 30 * hourly_and_daily_totals.DAY_MS
SPARSE_MS = SPAN_MS // 10_000_000  # The longest interval between two finished jobs.
MADE = 512  # The number of generated chunks. Later chunks are copies of them.
TASKS, QUEUES = 200, 20
RARE_EVERY = 100_000
TAGS = ((), ("nightly",), ("eu", "gold"))

SPECS = [
    JobSpec(f"task-{n}", f"queue-{n % QUEUES}", tags=TAGS[n % len(TAGS)]) for n in range(TASKS)
]
RARE = JobSpec("rare", "queue-0")


class Kind(NamedTuple):
    """The mix of jobs. `failed` is the share that failed, and `rate` is their price, if any."""

    span_ms: int = SPAN_MS
    specs: Sequence[JobSpec] = SPECS
    failed: float = 0.02
    rate: WorkerPrice | None = None


USUAL = Kind()


def write(path: Path, jobs: int, now_ms: int, kind: Kind = USUAL) -> None:
    """Write `jobs` jobs with ids from 1. The last one ends at `now_ms`."""
    store = HistoryDatabase(path)
    append(store, _chunks(jobs, now_ms, kind))
    store.close()


def append(store: HistoryDatabase, chunks: Iterator[bytes]) -> None:
    """Insert encoded chunks, each of which must hold the ids of a single band."""
    while some := [*islice(chunks, 64)]:
        with transaction(store.db):
            inserts = ChunkInserter(store.db)
            for encoded in some:
                form, blob = chunk_codec.compress_chunk(encoded)
                inserts.insert_encoded(Chunk.decode(form, blob), form, blob)
            inserts.done(1, 1)


def _chunks(jobs: int, now_ms: int, kind: Kind) -> Iterator[bytes]:
    """Yield encoded chunks, each within one band. The first lacks id 0, so it is never copied."""
    chance, every_ms = random.Random(1), min(SPARSE_MS, kind.span_ms // jobs)
    made: list[bytes] = []
    for number, first in enumerate(range(0, jobs + 1, ROWS)):
        ids = range(first or 1, min(first + ROWS, jobs + 1))
        if number > MADE and len(ids) == ROWS:
            again, at = divmod(number - 1, MADE)
            jobs_later = again * MADE * ROWS
            yield later(made[at], jobs_later, jobs_later * every_ms)
            continue
        ended_ms = [now_ms - (jobs - job_id) * every_ms for job_id in ids]
        encoded = chunk_codec.encode(values(ids, ended_ms, kind, chance), len(ids))
        if 0 < number <= MADE:
            made.append(encoded)
        yield encoded


def later(encoded: bytes, jobs: int, later_ms: int) -> bytes:
    """Return the chunk with its ids and times shifted. A column stores offsets from its first or
    lowest value, so only that base value has to change."""
    count, columns = msgpack.decode(encoded)
    for name, column in zip(chunk_codec.FIELDS, columns, strict=False):
        if name == "job_id":
            column[1] += jobs
        elif name.endswith("_ms") and column is not None:
            column[1] += later_ms
    return msgpack.encode([count, columns])


def _post(db: sqlite3.Connection) -> None:
    while found := inverted_index.pending_postings(db):
        with transaction(db):
            inverted_index.write_postings(db, *found)


def sum_up(path: Path) -> None:
    """Build the totals and search indexes that a node builds when it is idle. One full day's totals
    are copied to all later days, which are similar and equally expensive to read."""
    store = HistoryDatabase(path, 0)
    for found in hourly_and_daily_totals.TotalsAggregator(store.db, store.chunk).steps():
        if found is not None:
            with transaction(store.db):
                hourly_and_daily_totals.write_totals(store.db, *found)
                if _repeat_day(store.db):
                    break
    db, ids = store.db, store.db.execute("SELECT id FROM chunk ORDER BY id").fetchall()
    with transaction(db):
        said = [
            hourly_and_daily_totals.signature_of(store.chunk(chunk_id))
            for (chunk_id,) in ids[: MADE + 1]
        ]
        again = zip(ids, [*said[:1], *islice(cycle(said[1:] or said), len(ids) - 1)], strict=True)
        chunk_signatures_for_search.write(
            db, ((chunk_id, each) for (chunk_id,), each in again if each)
        )
    _post(db)
    store.close()


def _repeat_day(db: sqlite3.Connection) -> bool:
    """Copy the first full day's totals. Return False if no full day is aggregated yet."""
    days = db.execute(
        "SELECT DISTINCT start_ms FROM total WHERE span_ms = ? ORDER BY start_ms",
        (hourly_and_daily_totals.DAY_MS,),
    ).fetchall()
    if len(days) < 3:
        return False
    repeat_day(db, days[1][0])
    return True


def repeat_day(db: sqlite3.Connection, day_ms: int) -> None:
    """Copy the totals of the day `day_ms` to all later days. Call this within a transaction."""
    (last_ms,) = db.execute("SELECT max(finished_ms) FROM chunk").fetchone()
    for later_ms in range(
        hourly_and_daily_totals.DAY_MS, last_ms - day_ms, hourly_and_daily_totals.DAY_MS
    ):
        db.execute(
            "INSERT OR REPLACE INTO total SELECT span_ms, start_ms + ?, kind, queue, name, status,"
            " numbers FROM total WHERE start_ms >= ? AND start_ms < ?",
            (later_ms, day_ms, day_ms + hourly_and_daily_totals.DAY_MS),
        )
    db.execute("UPDATE progress SET counted_to = (SELECT max(id) FROM chunk)")


def values(
    ids: range, finished_ms: Sequence[int], kind: Kind, chance: random.Random
) -> ColumnValues:
    specs = chance.choices(kind.specs, k=len(ids))
    for at, job_id in enumerate(ids):
        if job_id % RARE_EVERY == 0:
            specs[at] = RARE
    has_failed = [chance.random() < kind.failed for _ in ids]
    took_ms = [int(chance.lognormvariate(6, 1.5)) for _ in ids]
    started_ms = [at - took for at, took in zip(finished_ms, took_ms, strict=True)]
    due_ms = [at - int(took % 50) for at, took in zip(started_ms, took_ms, strict=True)]
    found: ColumnValues = {
        "job_id": [*ids],
        "index": [1] * len(ids),  # One log entry, so that maintenance merges nothing.
        "status": ["failed" if each else "completed" for each in has_failed],
        "name": [spec.name for spec in specs],
        "queue": [spec.queue for spec in specs],
        "tags": [spec.tags for spec in specs],
        "spec": [spec_bytes(spec) for spec in specs],
        "finished_ms": finished_ms,
        "created_ms": due_ms,
        "run_at_ms": due_ms,
        "started_ms": started_ms,
        "attempt": [1] * len(ids),
        "payload": [b'{"customer":"c%06d","amount":%d}' % (i % 999_983, 7 * i) for i in took_ms],
        "output": [None if each else b'"ok"' for each in has_failed],
        "error_type": ["ValueError" if each else "" for each in has_failed],
        "error_message": ["no such customer" if each else "" for each in has_failed],
    }
    if kind.rate is not None:
        ends = zip(took_ms, has_failed, strict=True)
        spent = [kind.rate.spent(took, is_wasted=each) for took, each in ends]
        found |= {name: [getattr(s, name) for s in spent] for name in Spent.__struct_fields__}
    return found
