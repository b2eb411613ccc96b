"""Compares the report, the counts and the scaling estimates with a ledger that the tasks keep."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from cluster.api.dashboard.job_count_event_stream import counts_of
from cluster.node import Node
from cluster.policy.dispatch.fair_sharing import FairShares
from quorate import Batch, BeginAgain, Context, RetryLater, Scheduler, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.cli import main
from quorate.testing import local_node
from quorate.wire.outcome_and_cost_report import ReportRow
from quorate.worker import WorkerAborted

SLOTS = 16
PRICE = f"{SLOTS * 36}/h"  # One second in a slot costs 0.01.
DAY = 86_400
PRICES = pytest.mark.parametrize("price", [PRICE, None])


class Shop:
    """An application on a node. `ledger` has the seconds that each task has worked."""

    def __init__(self, url: str, node: Node) -> None:
        self.url = url
        self.node = node
        self.app = Scheduler(url, name="shop")
        self.client = self.app.client
        self.ledger = Counter[str]()

    async def work(self, task: str, seconds: float) -> None:
        await asyncio.sleep(seconds)
        self.ledger[task] += seconds  # type: ignore[assignment]

    def worker(self, price: str | None = None, **options: Any) -> Worker:
        return Worker(self.app, slots=SLOTS, price=price, **options)

    async def report(self) -> dict[str | None, ReportRow]:
        await asyncio.sleep(5)
        await self.node.history.flushed(self.node.raft.applied_index)
        for _ in self.node.history._maintenance._merger.update_totals():
            pass
        return {row.name: row for row in await self.client.reports.get()}

    async def check_report(self, price: str | None) -> None:
        rows = await self.report()
        assert {name: row.worker_seconds for name, row in rows.items()} == pytest.approx(
            self.ledger, abs=0.3
        )
        for name, row in rows.items():
            expected = pytest.approx(self.ledger[name] * 1e4, abs=0.3e4) if price else None
            assert row.cost_micros == expected


@pytest.fixture(autouse=True)
def short_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Suspends an idle function after ten seconds instead of a minute."""
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=10))


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    nodes = list[Node]()
    create = Node.__init__

    def remember(node: Node, *args: Any, **options: Any) -> None:
        create(node, *args, **options)
        nodes.append(node)

    monkeypatch.setattr(Node, "__init__", remember)
    async with local_node(tmp_path) as url:
        shop = Shop(url, nodes[0])
        yield shop
        await shop.app.close()


# -- time and cost ---------------------------------------------------------------------------------


@PRICES
@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("sleep_seconds", [3, 15])
async def test_a_sleep_is_no_work(
    shop: Shop, price: str | None, protocol: str, sleep_seconds: int
) -> None:
    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("pay", shop.work, "order", 10)
        await ctx.sleep("rest", 5)
        await ctx.sleep("wait", sleep_seconds)
        await ctx.run("ship", shop.work, "order", 0.1)

    async with shop.worker(price, protocol=protocol):
        for job in [await order.submit() for _ in range(3)]:
            await job.result()
            assert ((await shop.client.jobs.get(job.id)).cost is None) == (price is None)
    await shop.check_report(price)
    assert ",30." in await shop.client.reports.csv()


@PRICES
async def test_plain_and_batched_work(shop: Shop, price: str | None) -> None:
    @shop.app.task(name="flaky", max_retries=1)
    async def flaky(ctx: Context) -> None:
        await shop.work("flaky", 3)
        assert ctx.attempt > 1

    @shop.app.task(name="parent")
    async def parent() -> None:
        await shop.work("parent", 2)
        await (await flaky.submit()).result()

    @shop.app.task(name="index", batch=Batch(size=100, wait="5s"))
    async def index(items: list[int]) -> None:
        await shop.work("index", 4)

    @shop.app.task(name="poll")
    async def poll(ctx: Context) -> None:
        await shop.work("poll", 0.5)
        if ctx.attempt < 60:  # More attempts than a job lists.
            raise RetryLater(0.1)

    async with shop.worker(price):
        jobs = [await index.submit(number) for number in range(40)]
        for job in [*jobs, await parent.submit(), await poll.submit()]:
            await job.result()
    await shop.check_report(price)


@PRICES
async def test_a_backoff_of_a_step_is_no_work(shop: Shop, price: str | None) -> None:
    async def charge() -> None:
        await shop.work("order", 2)
        if shop.ledger["order"] < 4:
            raise RetryLater(15)

    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("charge", charge)

    async with shop.worker(price):
        await (await order.submit()).result()
    await shop.check_report(price)


@PRICES
@pytest.mark.parametrize("after_seconds", [15, 25])
async def test_the_wait_before_a_cancellation_is_no_work(
    shop: Shop, price: str | None, after_seconds: int
) -> None:
    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("pay", shop.work, "order", 10)
        await ctx.sleep("wait", DAY)

    @shop.app.task(name="poll")
    async def poll() -> None:
        await shop.work("poll", 3)
        raise RetryLater(DAY)

    async with shop.worker(price):
        jobs = [await order.submit(), await poll.submit()]
        await asyncio.sleep(after_seconds)
        for job in jobs:
            await job.cancel()
        await asyncio.sleep(5)
    await shop.check_report(price)


@PRICES
async def test_a_function_that_begins_again_keeps_its_time(shop: Shop, price: str | None) -> None:
    @shop.app.task(name="watch")
    async def watch(ctx: Context, rounds: int) -> None:
        await ctx.run("check", shop.work, "watch", 2)
        await ctx.sleep("rest", 5)
        if rounds:
            raise BeginAgain(rounds - 1)

    async with shop.worker(price):
        await (await watch.submit(3)).result()
    await shop.check_report(price)


@PRICES
async def test_a_sleep_on_a_lost_worker_is_no_work(shop: Shop, price: str | None) -> None:
    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("pay", shop.work, "order", 10)
        await ctx.sleep("rest", 55)

    lost = shop.worker(price)
    running = asyncio.create_task(lost.run())
    job = await order.submit()
    await asyncio.sleep(15)
    lost.abort()
    with pytest.raises(WorkerAborted):
        await running
    async with shop.worker(price):
        await job.result()
    assert "lost" in [event.event for event in await shop.client.jobs.timeline(job.id)]
    await shop.check_report(price)


async def test_an_undone_cancellation_takes_no_time_back(shop: Shop) -> None:
    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("pay", shop.work, "order", 10)
        await ctx.sleep("rest", 25)

    async with shop.worker():
        job = await order.submit()
        await asyncio.sleep(25)
        purged = await shop.client.queues.purged("default")
        await shop.client.undo.run(purged.undo)
        await shop.client.jobs.get(job.id, wait=30)
        await asyncio.sleep(15)
    await shop.check_report(None)


@pytest.mark.parametrize("sleep_seconds", [5, 15])
async def test_fair_shares_are_charged_the_worker_time(
    shop: Shop, sleep_seconds: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    charged_ms = list[int]()
    settle = FairShares.ended

    def record(shares: FairShares, job_ids: list[int], ran_ms: int) -> None:
        charged_ms.append(ran_ms)
        settle(shares, job_ids, ran_ms)

    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("pay", shop.work, "order", 4)
        await ctx.sleep("rest", sleep_seconds)

    monkeypatch.setattr(FairShares, "ended", record)
    await shop.client.queues.change("default", fair_by="customer")
    jobs = [await order.submit(keys={"customer": name}) for name in "ab"]
    async with shop.worker():
        for job in jobs:
            await job.result()
    assert sum(charged_ms) / 1000 == pytest.approx(shop.ledger["order"], abs=0.3)


async def test_a_budget_charges_a_function_once(shop: Shop) -> None:
    shop.app.limit("plan", budget="10/d", when_spent="fail")

    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.sleep("rest", 15)

    statuses = []
    async with shop.worker():
        for _ in range(3):
            job = await order.submit(keys={"plan": "ann"}, costs={"plan": 6})
            await asyncio.sleep(17)
            statuses.append((await shop.client.jobs.get(job.id)).status)
    assert statuses == ["completed", "completed", "failed"]


async def test_the_report_says_that_a_replayed_job_counts_twice(shop: Shop) -> None:
    @shop.app.task(name="send", max_retries=0)
    async def send(ctx: Context) -> None:
        await shop.work("send", 2)
        assert ctx.attempt > 1

    async with shop.worker():
        job = await send.submit()
        await shop.client.jobs.get(job.id, wait=20)
        await shop.client.jobs.retry(job.id)
        await shop.client.jobs.get(job.id, wait=20)
    await shop.check_report(None)
    report = await shop.client.reports.whole()
    assert [(row.completed, row.failed) for row in report.items] == [(1, 1)]
    assert any("replayed" in note for note in report.notes)


# -- sleeping functions ----------------------------------------------------------------------------


@pytest.mark.parametrize("after_seconds", [8, 20])  # Before and after they leave their worker.
async def test_sleeping_functions_have_a_count_of_their_own(
    shop: Shop, after_seconds: int, capsys: pytest.CaptureFixture[str]
) -> None:
    @shop.app.task(name="remind")
    async def remind(ctx: Context) -> None:
        await ctx.sleep("wait", 3 * DAY)

    @shop.app.task(name="approve")
    async def approve(ctx: Context) -> None:
        await ctx.event("wait", "approved", timeout=DAY)

    @shop.app.task(name="render")
    async def render() -> None:
        await asyncio.sleep(200)

    @shop.app.task(name="poll")
    async def poll() -> None:
        raise RetryLater(DAY)

    client = shop.client
    async with shop.worker():
        jobs = [await task.submit() for task in (*[remind] * 20, approve, approve, render, poll)]
        await asyncio.sleep(after_seconds)
        stats = await client.stats()
        assert (stats["slots_used"], stats["sleeping"]) == (1, 22)
        counts = {"scheduled": 0, "ready": 0, "retrying": 1, "running": 1, "sleeping": 22}
        assert stats["queues"]["default"] == counts
        queue = await client.queues.get("default")
        assert {name: getattr(queue, name) for name in counts} == counts
        (worker,) = await client.workers.list()
        assert worker.running - worker.running_but_waiting == 1
        overview = counts_of(shop.node.parts)
        assert [overview[name] for name in ("slots_used", "waiting", "sleeping")] == [1, 1, 22]
        metrics = (await client.transport.request("GET", "/metrics")).body.decode().splitlines()
        assert {
            'queue_depth{queue="default",state="sleeping"} 22.0',
            'queue_depth{queue="default",state="retrying"} 1.0',
            "quorate_jobs_sleeping 22.0",
            "jobs_pending_total 1.0",
            "jobs_running_total 1.0",
        } <= {*metrics}
        series = await client.transport.json("GET", "/v1/stats/series/queues")
        assert series["queues"]["default"][-1] == 1
        (pool,) = await client.scaling.get()
        assert (pool.busy_slots, pool.wanted_workers) == (1, 1)
        await asyncio.to_thread(main, ["queues", "list", "--no-json", "--nodes", shop.url])
        names, values = map(str.split, capsys.readouterr().out.lower().splitlines())
        assert values[names.index("sleeping")] == "22"
        for job in jobs:
            await job.cancel()
        await asyncio.sleep(5)
        assert (await client.stats())["sleeping"] == 0


async def test_a_function_that_has_woken_uses_a_slot(shop: Shop) -> None:
    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.sleep("wait", DAY), 1)
        await ctx.sleep("rest", 5)
        await ctx.run("ship", asyncio.sleep, 30)

    async with shop.worker():
        job = await order.submit()
        await asyncio.sleep(20)
        stats = await shop.client.stats()
        assert (stats["slots_used"], stats["sleeping"]) == (1, 0)
        await job.result()


async def test_scaling_expects_the_worker_time_of_a_function(shop: Shop) -> None:
    @shop.app.task(name="order")
    async def order(ctx: Context) -> None:
        await ctx.run("pay", shop.work, "order", 4)
        await ctx.sleep("wait", 15)

    async with shop.worker():
        await shop.client.scaling.get()
        await (await order.submit()).result()
    for _ in range(10):
        await order.submit()
    await asyncio.sleep(5)
    (pool,) = await shop.client.scaling.get()
    assert pool.work_seconds == pytest.approx(10 * shop.ledger["order"], abs=1)


# -- items of a workflow ---------------------------------------------------------------------------


async def test_cancelled_items_have_not_failed(shop: Shop) -> None:
    flow = shop.app.workflow("resize")

    @flow.task(each=[*range(6)], max_retries=0)
    async def resize(number: int) -> None:
        assert number
        await asyncio.sleep(0 if number < 3 else 30)

    async def counts() -> tuple[int, ...]:
        (step,) = (await shop.client.workflows.get(run.id)).steps
        assert step.counts is not None
        return step.counts.completed, step.counts.failed, step.counts.cancelled, step.counts.running

    async with shop.worker():
        run = await flow.submit()
        await asyncio.sleep(5)
        await run.cancel()
        await asyncio.sleep(5)
        assert await counts() == (2, 1, 3, 0)
        await run.retry()
        await asyncio.sleep(5)
        assert await counts() == (2, 1, 0, 3)
        await asyncio.sleep(30)
