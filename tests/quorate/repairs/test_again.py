"""Tests that a function's steps are listed, even after it ends, and can be rerun from a step."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quorate import Client, Context, NonRetryable, QuorateError, Scheduler, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.cli import main
from quorate.testing import local_node


class Shop:
    """An application whose `order` plans, awaits a payment, mails, and fails to book."""

    def __init__(self, url: str) -> None:
        self.app = Scheduler(url, name="shop")
        self.done: list[str] = []
        self.is_broken = True
        self.app.task(max_retries=0)(self.order)
        self.app.task()(self.do)

    def do(self, what: str) -> str:
        self.done.append(what)
        if what == "book" and self.is_broken:
            raise NonRetryable("the ledger is closed")
        return what.upper()

    async def order(self, ctx: Context, item: int | None = None) -> str:
        await ctx.run("plan", self.do, "plan")
        paid = await ctx.event("paid", timeout="1h")
        await ctx.run(("mail", "ann@example.org"), self.do, "mail")
        await ctx.run("book", self.do, "book")
        return str(paid and paid.payload)


@asynccontextmanager
async def shop() -> AsyncIterator[tuple[Shop, Client, str]]:
    async with local_node() as url, Client([url]) as client:
        found = Shop(url)
        async with Worker(found.app):
            yield found, client, url
        await found.app.close()


async def away(client: Client, job_id: str) -> None:
    """Waits until the job's function is suspended."""
    async for event in client.jobs.events(job_id):
        if event.kind == "state" and (await client.jobs.get(job_id)).reason == "waiting":
            return


def named(steps: Any) -> list[tuple[Any, str]]:
    return [(step.name, step.status) for step in steps]


async def test_steps_are_listed_and_a_job_is_retried_or_cloned_from_a_step(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=0.01))
    async with shop() as (at, client, url):

        async def cli(*argv: str) -> tuple[int, str, str]:
            code = await asyncio.to_thread(main, ["jobs", *argv, "--nodes", url])
            return (code, *capsys.readouterr())

        job = (await client.submit("order", max_retries=0)).id
        await away(client, job)
        why = (await client.jobs.why(job)).explanation
        assert why.startswith("it waits for event paid until 20")
        steps = await client.jobs.steps(job)
        assert named(steps) == [("plan", "completed"), ("paid", "waiting")]
        assert (steps[0].result, steps[1].event) == ("PLAN", "paid")
        await client.events.send("paid", 7)
        assert (await client.jobs.get(job, wait=30)).status == "failed"
        told = [event.event for event in await client.jobs.timeline(job)]
        assert told == ["created", "waited", "started", "failed", "dead_letter"]

        with pytest.raises(
            QuorateError, match="named 'male'; its steps are: plan, paid, mail / ann@"
        ):
            await client.jobs.retry(job, from_step="male")
        await client.jobs.retry(job)
        assert (await client.jobs.get(job, wait=30)).status == "failed"
        assert at.done == ["plan", "mail", "book", "book"]

        at.is_broken = False
        mail = "mail / ann@example.org"
        code, out, _ = await cli("retry", job, "--from", mail, "--dry-run")
        assert (code, json.loads(out)["again"]) == (0, [["mail", "ann@example.org"], "book"])
        assert (await cli("retry", job, "--from", mail, "--queue", "x"))[0] == 2
        assert (await cli("retry", job, "--from", mail, "--failed-steps", "repeat"))[0] == 2
        assert (await cli("retry", job, "--from", mail, "--failed-steps", "keep"))[0] == 0
        assert (await client.jobs.get(job, wait=30)).output == "7"
        assert at.done == ["plan", "mail", "book", "book", "mail", "book"]

        assert named(await client.jobs.steps(job))[2:] == [
            (["mail", "ann@example.org"], "completed"), ("book", "completed")
        ]  # fmt: skip
        assert "waited" in [event.event for event in await client.jobs.timeline(job)]
        monkeypatch.setenv("QUORATE_JSON", "0")
        lines = (await cli("steps", job))[1].splitlines()
        assert lines[0].split() == ["NAME", "KIND", "STATUS", "TOOK", "WHEN", "ATTEMPT", "RESULT"]
        assert lines[3].startswith("mail / ann@example.org  step   completed  ")
        with pytest.raises(QuorateError, match="`quorate jobs clone ID --from"):
            await client.jobs.retry(job, from_step="plan")
        for trial in ((), ("--dry-run",)):
            code, out, err = await cli("retry", job, "--from", "plan", *trial)
            assert (code, out) == (1, "")
            assert "only a dead letter can be retried from a step" in err
        clone = (await cli("clone", job, "--from", "book"))[1].split()[1]
        assert (await client.jobs.get(clone, wait=30)).output == "7"
        assert at.done[6:] == ["book"]


async def test_bulk_retries_keep_completed_steps() -> None:
    async with shop() as (at, client, _):
        jobs = [(await client.submit("order", max_retries=0)).id for _ in range(2)]
        await client.events.send("paid", 1)  # kept for functions that wait for it later
        for job in jobs:
            assert (await client.jobs.get(job, wait=30)).status == "failed"
        at.is_broken, at.done = False, []
        assert all(item.ok for item in await client.jobs.retry_many(jobs[:1]))
        assert (await client.dlq.replay(jobs[1:]))["count"] == 1
        for job in jobs:
            assert (await client.jobs.get(job, wait=30)).status == "completed"
        assert at.done == ["book", "book"]


async def test_a_workflow_retry_keeps_the_completed_steps_of_its_functions() -> None:
    steps = [
        {"id": "one", "name": "order", "max_retries": 0},
        {"id": "each", "name": "order", "max_retries": 0, "each": [1, 2]},
        {"id": "last", "name": "do", "after": ["one", "each"], "payload": "tell"},
    ]
    async with shop() as (at, client, _):
        asked = {"name": "orders", "steps": steps}
        flow = (await client.transport.json("POST", "/v1/workflows", asked))["id"]
        await client.events.send("paid", 1)  # kept for functions that wait for it later
        assert (await client.workflows.get(flow, wait=30)).status == "failed"
        assert sorted(at.done) == ["book"] * 3 + ["mail"] * 3 + ["plan"] * 3
        at.is_broken, at.done = False, []
        await client.workflows.retry(flow)
        assert (await client.workflows.get(flow, wait=30)).status == "completed"
        assert sorted(at.done) == ["book"] * 3 + ["tell"]
