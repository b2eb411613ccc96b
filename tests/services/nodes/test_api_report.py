"""Tests that the report counts finished jobs, and that its CSV cells cannot run as formulas."""

import asyncio
import codecs
import csv
from pathlib import Path

import msgspec
import pytest

from cluster.api.nodes.outcome_and_cost_report import escape_csv_cell
from cluster.history import pruning_and_merging as upkeep
from cluster.history.hourly_and_daily_totals import JobTotals
from cluster.machine.stored.jobs.attempt_cost import Spent
from cluster.services.nodes.outcome_and_cost_report import _notes
from quorate import Client, Scheduler, Worker
from quorate.testing import local_node

FORMULAS = ('=HYPERLINK("x")', "+1", "-1", "@SUM(A1)", "\t=1", "\r=1")


def test_no_text_is_a_formula() -> None:
    assert [escape_csv_cell(text) for text in (*FORMULAS, "a=1")] == [
        *(f"'{t}" for t in FORMULAS),
        "a=1",
    ]


def test_savings_get_a_note_when_attempts_were_lost() -> None:
    (note,) = _notes("task", [JobTotals(1, 1, priced=1, spent=Spent(10, 6, 0, 20))])
    assert "lost" in note
    assert not _notes("task", [JobTotals(1, 1, priced=1, spent=Spent(10, 0, 0, 20))])


@pytest.mark.real
async def test_finished_jobs_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upkeep, "IDLE_SECONDS", 0.05)
    async with local_node(tmp_path) as url, Client(url) as client:
        app = Scheduler(url, name="shop")

        @app.task(name='=cmd|"/c calc"', max_retries=0, tags=["nightly"])
        async def work(fails: bool) -> None:
            await asyncio.sleep(0.005)  # An attempt of less than a millisecond costs nothing.
            assert not fails

        async with Worker(app, queues=["mail"], price="10000/h"):
            for fails in (True, False, False):
                job = await client.submit(
                    '=cmd|"/c calc"', fails, queue="mail", max_retries=0,
                    tags=["nightly"],
                )  # fmt: skip
                view = await client.jobs.get(job.id, wait=20)
                assert view.cost is not None
                assert (view.cost["waste_micros"] == view.cost["micros"]) == fails
        await app.close()
        async with asyncio.timeout(20):
            while sum(row.completed + row.failed for row in await client.reports.get()) < 3:
                pass  # no sleep is needed, because each request takes time
        for by, name in (
            ("task", '=cmd|"/c calc"'),
            ("queue", "mail"),
            ("tag", "nightly"),
            ("tenant", "default"),
        ):
            (row,) = await client.reports.get(by, span="month")  # type: ignore[arg-type]
            assert (row.name, row.completed, row.failed) == (name, 2, 1)
            assert row.success_rate == 0.666667
            assert row.priced == 3
            assert row.cost_micros is not None and row.waste_micros is not None
            assert row.cost_micros > row.waste_micros > 0 == row.saved_preemptible_micros
        saved = await client.transport.request("GET", "/v1/stats/report.csv")
        assert saved.body.startswith(codecs.BOM_UTF8)  # or Excel misreads the names
        lines = list(csv.reader((await client.reports.csv()).splitlines()))
        assert lines[0][:3] == ["task", "completed", "failed"]
        assert lines[1][:3] == ['\'=cmd|"/c calc"', "2", "1"]
        other = await client.submit("other", queue="mail", delay=60)
        await client.jobs.cancel(other.id)
        async with asyncio.timeout(20):
            while len(await client.reports.get()) < 2:
                pass
        cut = await client.reports.whole(limit=1)
        assert [row.failed for row in cut.items] == [1]
        assert "1 further rows exceed the limit of one page" in cut.notes
        for query in (f"cursor={cut.next_cursor}", "search=OTH"):
            page = await client.transport.request("GET", f"/v1/stats/report?{query}")
            assert [row["name"] for row in msgspec.json.decode(page.body)["items"]] == ["other"]


@pytest.mark.counts_work
@pytest.mark.real
async def test_jobs_that_came_back_have_not_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two purged jobs are restored by an undo. One then runs, and the other keeps waiting."""
    monkeypatch.setattr(upkeep, "IDLE_SECONDS", 0.05)
    async with local_node(tmp_path) as url, Client(url) as client:
        app = Scheduler(url, name="shop")

        @app.task()
        async def work() -> None: ...

        async def cancelled_is(jobs: int) -> None:
            async with asyncio.timeout(20):
                while [row.cancelled for row in await client.reports.get()] != [jobs]:
                    pass  # no sleep is needed, because each request takes time

        soon, late = await client.submit("work"), await client.submit("work", delay=600)
        purged = await client.queues.purged("default")
        await cancelled_is(2)
        assert (await client.undo.run(purged.undo)).undone == 2
        await cancelled_is(0)
        assert not [job async for job in client.jobs.iterate(status="cancelled")]
        async with Worker(app):
            await client.jobs.get(soon.id, wait=20)
        await app.close()
        await client.jobs.cancel(late.id)
        await cancelled_is(1)
        (row,) = await client.reports.get()
        assert (row.completed, row.cancelled) == (1, 1)
        for status, job in (("cancelled", late), ("completed", soon)):
            assert [each.id async for each in client.jobs.iterate(status=status)] == [job.id]
