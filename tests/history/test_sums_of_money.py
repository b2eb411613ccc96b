"""Tests that the costs of jobs add up to the same total by task, by queue and by tenant."""

import random
from pathlib import Path

from cluster.history import FinishedJob, hourly_and_daily_totals
from cluster.history.chunks.merging import ChunkMerger
from cluster.history.hourly_and_daily_totals import DAY_MS, JobTotals, TotalsKey
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.stored.jobs.attempt_cost import price_of
from cluster.services.access.principals import ANYBODY
from cluster.services.nodes.outcome_and_cost_report import (
    ReportQuery,
    _notes,
    _rows,
    _visible_totals,
)
from quorate.wire.outcome_and_cost_report import By
from tests.history.history_rig import ended, job

NOW_MS = 40 * DAY_MS
TENANTS = ("red", "blue")


def _rows_of_jobs(count: int) -> list[FinishedJob]:
    """Every seventh job has no price, and every twelfth has a failed earlier attempt."""
    rng, made = random.Random(3), list[FinishedJob]()
    steady = price_of({"price": "0.37/h"}, 7)
    cheap = price_of({"price": "0.11/h", "price.regular": "0.37/h", "preemptible": "true"}, 7)
    assert steady is not None and cheap is not None
    for job_id in range(1, count + 1):
        took_ms = rng.randrange(5, 40)
        spent = rng.choice((steady, cheap)).spent(took_ms)
        if job_id % 12 == 0:
            spent += steady.spent(rng.randrange(9_000), is_wasted=True)
        paid = {} if job_id % 7 == 0 else {n: getattr(spent, n) for n in spent.__struct_fields__}
        made.append(
            job(
                job_id, job_id, name=rng.choice("abcde"),
                queue=rng.choice(("mail", "red.x", "red.y", "blue.x")),
                tags=rng.choice(((), ("t",), ("t", "u"))), started_ms=NOW_MS,
                finished_ms=NOW_MS + took_ms, **paid,
            )
        )  # fmt: skip
    return made


def test_all_sums_agree(tmp_path: Path) -> None:
    store = HistoryDatabase(tmp_path / "history.sqlite")
    rows = _rows_of_jobs(3_000)
    for start in range(0, len(rows), 50):
        store.write(ended(rows[start : start + 50]), start + 50, durable=False)
    for _ in ChunkMerger(HistoryDatabase(tmp_path / "history.sqlite", 0), store, DAY_MS).steps():
        pass
    found = hourly_and_daily_totals.read(store.db, DAY_MS, 0, "task")

    def asked(by: By, found: dict[TotalsKey, JobTotals]) -> tuple[int, ...]:
        answer = _rows(found, ReportQuery(by=by), {*TENANTS})
        fields = ("priced", "cost_micros", "waste_micros", "saved_preemptible_micros")
        return tuple(sum(getattr(row, field) for row in answer) for field in fields)

    sums = asked("task", found)
    assert sums == asked("tenant", found) == asked("queue", found)
    priced = [row for row in rows if row.paid >= 0]
    assert sums[0] == len(priced)
    exact = [sum(getattr(r, f) for r in priced) / 1e6 for f in ("paid", "wasted", "preemptible")]
    for micros, each in zip(sums[1:], exact, strict=True):
        assert abs(micros - each) <= len(found) / 2  # each task in its queue is rounded once
    tagged = hourly_and_daily_totals.read(store.db, DAY_MS, 0, "tag")
    assert asked("tag", tagged)[0] == sum(len(row.tags) for row in priced)
    own = {"queues": frozenset({"red.*"}), "beginnings": ("red.",), "tenant": "red"}
    red = [row for row in rows if row.queue.startswith("red.")]
    seen = _visible_totals(tagged, ANYBODY._replace(**own))
    assert asked("tag", seen)[0] == sum(len(row.tags) for row in red if row.paid >= 0)
    assert [len(_notes(by, [*found.values()])) for by in ("task", "tag")] == [2, 3]
