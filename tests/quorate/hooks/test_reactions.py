"""Tests `@app.on` and other rules that start tasks and workflows when an event arrives."""

import asyncio
from typing import Any

import pytest

from quorate import Scheduler, Worker
from quorate.cli import main
from quorate.errors import TaskDefinitionError
from quorate.testing import local_node


async def test_a_task_runs_for_each_event_of_its_name() -> None:
    app, ran = Scheduler(name="shop"), asyncio.Queue[tuple[str, Any]]()

    @app.on("payment:*", when={"currency": "EUR"})
    @app.task(queue="books", max_retries=1)
    async def book(event: str, body: dict[str, Any]) -> None:
        ran.put_nowait((event, body["total"]))

    async with local_node() as url:
        app.use_nodes(url)
        await app.sync_schedules()
        async with Worker(app), asyncio.timeout(30):
            for number, currency in enumerate(("EUR", "USD", "EUR")):
                said = {"total": number, "currency": currency}
                sent = await app.client.events.send(f"payment:{number}", said)
                assert len(sent.job_ids) == (currency == "EUR")
            both = sorted([await ran.get(), await ran.get()])
            assert both == [("payment:0", 0), ("payment:2", 2)]
        (rule,) = await app.client.rules.list()
        assert rule.job == {"name": "book", "queue": "books", "max_retries": 1}


async def test_a_second_event_of_a_task_needs_an_id(capsys: pytest.CaptureFixture[str]) -> None:
    async with local_node() as url:

        async def cli(*words: str) -> str:
            await asyncio.to_thread(main, ["events", *words, "--nodes", url])
            return "".join(capsys.readouterr())

        for _ in range(2):
            assert '"event":"payment:*"' in await cli("on", "payment:*", "book")
        assert "its own --id" in await cli("on", "refund:*", "book")
        assert '"event":"refund:*"' in await cli("on", "refund:*", "book", "--id", "refunds")
        for job, told in (
            ("[1]", "an object"),
            ('{"payload": 1}', "give neither a payload"),
            ("{", "JSON"),
        ):
            assert told in await cli("on", "payment:*", "book", "--job", job)
        assert "followed by *" in await cli("on", "*.paid", "other")
        assert len((await cli("rules")).splitlines()) == 2


def test_two_rules_need_two_ids() -> None:
    app = Scheduler(name="shop")
    with pytest.raises(TaskDefinitionError, match="'book'; give one of them another id="):

        @app.on("payment:*")
        @app.on("refund:*")
        @app.task()
        async def book(event: str, body: Any) -> None: ...


async def test_an_event_begins_a_workflow() -> None:
    app, ran = Scheduler(name="shop"), asyncio.Queue[str]()
    flow = app.workflow("order")

    @flow.task()
    async def charge(event: str, body: int) -> str:
        return f"{event} {body}"

    @flow.task(after=charge)
    async def ship(charge: str) -> None:
        ran.put_nowait(charge)

    app.on("paid:*")(flow)
    async with local_node() as url:
        app.use_nodes(url)
        await app.sync_schedules()
        async with Worker(app), asyncio.timeout(30):
            await app.client.events.send("paid:7", 5)
            assert await ran.get() == "paid:7 5"


async def test_follow_up_jobs_of_rules_and_hooks_take_payloads(
    capsys: pytest.CaptureFixture[str],
) -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def warn(team: str) -> None: ...

    @app.on("paid")
    @app.task(on_failure=warn.job("billing"))
    async def book(event: str, body: Any) -> None: ...

    job = '{"on_failure": {"name": "warn", "payload": {"team": "billing"}}}'
    words = ["hooks", "set", "h", "github", "book", "--secret", "x" * 8, "--job", job]
    async with local_node() as url:
        app.use_nodes(url)
        await app.sync_schedules()
        options = ["--headers", "--deduplicate-by", "body", "--nodes", url]
        await asyncio.to_thread(main, [*words, *options])
        assert capsys.readouterr().err == ""
        rule, hook = await app.client.rules.get("book"), await app.client.hooks.get("h")
        await app.client.close()
    assert (hook.headers, hook.deduplicate_by) == (True, "body")
    for view in (rule, hook):
        assert view.job["on_failure"]["payload"] == {"team": "billing"}
