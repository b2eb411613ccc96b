"""After a cancellation or a timeout, work in progress finishes, and a job that only waits ends."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest

from cluster.machine.reducers.journals import idle_jobs
from cluster.services.problems import undos
from quorate import Context, EndedJob, Retry, RetryLater, Scheduler
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.errors import Conflict
from tests.quorate.durable.shop_releases import Shop, open_shop

WAITS = [
    "event",
    "message",
    "answer",
    "postponed",
    "postponed step",
    "step's breaker",
    "sleep",
    "timer",
    "breaker",
]
WORK = ["attempt", "backoff", "step's backoff", "nap", "step and listener", "lost race"]
ENDS = ["cancel", "total timeout", "cancelled workflow", "late workflow"]
END_S = 4
WORK_S = 8


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        with patch.object(Store, "suspend_timeouts", SuspendTimeouts()):
            yield found


async def behave(ctx: Context, how: str, tries: list[int]) -> None:  # noqa: PLR0912
    async def fail_once() -> None:
        tries.append(1)
        if len(tries) == 1:
            raise ValueError

    async def poll() -> None:
        raise RetryLater(1)

    async def connect() -> None:
        raise ConnectionError

    match how:
        case "event":
            await ctx.event("restocked", timeout="30d")
        case "message":
            await ctx.receive("approval", timeout="30d")
        case "answer":
            await ctx.ask("Ship it?", bool, timeout="30d")
        case "postponed":
            raise RetryLater(1)
        case "postponed step":
            await ctx.run("poll", poll)
        case "breaker":
            await connect()
        case "step's breaker":
            await ctx.run("connect", connect)
        case "sleep":
            await ctx.sleep("cooling off", "2h")
        case "timer":
            async with asyncio.timeout(86_400):
                await ctx.receive("approval", timeout="30d")
        case "bug":
            raise KeyError("typo")
        case "polling":
            for number in itertools.count():
                await ctx.sleep(("poll", number), 3)
        case "attempt":
            await asyncio.sleep(WORK_S)
        case "backoff":
            await fail_once()
        case "step's backoff":
            await ctx.run("try", fail_once)
        case "nap":
            await ctx.sleep("nap", WORK_S)
        case "step and listener":
            listener = asyncio.create_task(ctx.receive("hint", timeout="30d"))
            await ctx.run("work", asyncio.sleep, WORK_S)
            listener.cancel()
        case "lost race":
            loser = asyncio.create_task(ctx.sleep("limit", "2h"))
            await ctx.run("quick", asyncio.sleep, 0.1)
            loser.cancel()
            await ctx.run("work", asyncio.sleep, WORK_S)


class Order:
    """Charges and then ships, with calls or in a workflow. Both have undos."""

    def __init__(self, shop: Shop, end: str) -> None:
        self.shop = shop
        self.end = end
        self.app = Scheduler(shop.site.url, name="shop")
        self.client = shop.site.client
        shop.site._stack.push_async_callback(self.app.close)

    async def place(self, how: str, *, is_nested: bool = False, first: str = "") -> None:
        """Returns when the order has been cancelled or has timed out. `first` is what `ship` does
        before it behaves as `how` says."""
        shop = self.shop
        tries: list[int] = []
        options: dict[str, Any] = {
            "retry": Retry(strategy="fixed", base_seconds=WORK_S, jitter=False)
        }
        if "breaker" in how:
            options["breaker"] = 1

        @self.app.task(name="inner", **options)
        async def inner(ctx: Context) -> None:
            await behave(ctx, how, tries)

        async def charge() -> None:
            shop.done.append("charge")

        async def ship(ctx: Context) -> None:
            if first == "slow step":
                await ctx.run("prepare", asyncio.sleep, WORK_S)
            elif first:
                await shop.step("label", "void" if first == "step with undo" else None)
            await (ctx.call("inner", inner) if is_nested else behave(ctx, how, tries))
            shop.done.append("ship")

        async def refund(job: EndedJob) -> None:
            shop.done.append("refund")

        async def recall(job: EndedJob) -> None:
            shop.done.append("recall")

        flow = self.app.workflow("checkout") if "workflow" in self.end else None
        after: dict[str, Any] = {}
        charging = (flow or self.app).task(name="charge")(charge)
        if flow:
            after["after"] = charging
        shipping = (flow or self.app).task(name="ship", **options, **after)(ship)
        charging.undo(name="refund")(refund)
        shipping.undo(name="recall")(recall)

        @self.app.task(name="order", total_timeout=END_S if "timeout" in self.end else None)
        async def order(ctx: Context) -> None:
            await ctx.call("charge", charging)
            await ctx.call("ship", shipping)

        await shop.site.start(self.app, release="1")
        timeout = END_S if self.end == "late workflow" else None
        shop.job = await (flow.submit(timeout=timeout) if flow else order.submit())
        await asyncio.sleep(END_S)
        if "cancel" in self.end:
            await shop.job.cancel()

    async def shipment(self) -> Any:
        (job,) = (await self.shop.jobs.list(name="ship")).items
        return job

    async def problems(self, kind: str) -> list[Any]:
        found = await self.client.problems.list(notices=True)
        return [each for each in found if each.kind == kind]


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("how", WAITS)
async def test_a_call_that_only_waits_ends_at_once(shop: Shop, end: str, how: str) -> None:
    await Order(shop, end).place(how)
    await asyncio.sleep(3)
    assert shop.done == ["charge", "refund"]
    assert not (await shop.jobs.list(status="pending")).items


@pytest.mark.parametrize("end", ["cancel", "late workflow"])
@pytest.mark.parametrize("how", WAITS)
async def test_a_call_whose_own_call_only_waits_ends(shop: Shop, end: str, how: str) -> None:
    await Order(shop, end).place(how, is_nested=True)
    await asyncio.sleep(3)
    assert shop.done == ["charge", "refund"]
    assert not (await shop.jobs.list(status="pending")).items


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("how", "end"), [*zip(WAITS[:-1], itertools.cycle(ENDS), strict=False), ("postponed", "cancel")]
)
async def test_a_working_call_ends_when_it_begins_to_wait(
    shop: Shop, end: str, how: str, is_nested: bool
) -> None:
    await Order(shop, end).place(how, is_nested=is_nested, first="slow step")
    await asyncio.sleep(3)
    assert shop.done == ["charge"]
    await asyncio.sleep(3)
    assert shop.done == ["charge", "refund"]


@pytest.mark.parametrize("end", ["cancel", "late workflow"])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("how", WORK)
async def test_work_in_progress_finishes_and_is_undone(
    shop: Shop, end: str, how: str, is_nested: bool
) -> None:
    await Order(shop, end).place(how, is_nested=is_nested)
    await asyncio.sleep(WORK_S + 2)
    assert shop.done == ["charge", "ship", "recall", "refund"]


async def test_a_loop_of_short_sleeps_ends_when_they_add_up(shop: Shop) -> None:
    with patch.object(idle_jobs, "LONG_SLEEP_MS", 10_000):
        await Order(shop, "late workflow").place("polling")
        await asyncio.sleep(7)
        assert shop.done == ["charge"]
        await asyncio.sleep(7)
    assert shop.done == ["charge", "refund"]


async def test_a_breaker_that_opens_during_a_backoff_ends_the_call(shop: Shop) -> None:
    order = Order(shop, "cancel")
    await order.place("backoff")
    await order.client.task_names.open_breaker("ship")
    await asyncio.sleep(3)
    assert shop.done == ["charge", "refund"]


@pytest.mark.parametrize("end", ENDS)
async def test_an_ended_call_runs_its_own_undos_first(shop: Shop, end: str) -> None:
    await Order(shop, end).place("answer", first="step with undo")
    await asyncio.sleep(3)
    assert shop.done == ["charge", "label", "void", "refund"]


@pytest.mark.parametrize("how", ["message", "postponed"])
async def test_a_call_that_only_waits_can_be_cancelled_by_its_id(shop: Shop, how: str) -> None:
    order = Order(shop, "never")
    await order.place(how)
    await asyncio.sleep(0.5)
    await shop.jobs.cancel((await order.shipment()).id)
    await asyncio.sleep(3)
    assert shop.done == ["charge", "refund"]


async def test_a_working_call_cannot_be_cancelled_by_its_id(shop: Shop) -> None:
    order = Order(shop, "never")
    await order.place("nap")
    with pytest.raises(Conflict, match="must finish"):
        await shop.jobs.cancel((await order.shipment()).id)


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("first", ["step", "step with undo"])
async def test_problems_names_a_step_that_no_undo_covers(shop: Shop, end: str, first: str) -> None:
    order = Order(shop, end)
    await order.place("answer", first=first)
    await asyncio.sleep(3)
    texts = [each.text for each in await order.problems("work_not_undone")]
    if first == "step":
        assert f"job {(await order.shipment()).id} of" in texts[0]
        assert "(label)" in texts[0]
    assert len(texts) == (first == "step") == ("no undo covers" in await shop.why())


@pytest.mark.parametrize("end", ["cancel", "late workflow"])
async def test_why_and_problems_name_what_the_undos_wait_for(shop: Shop, end: str) -> None:
    order = Order(shop, end)
    await order.place("attempt")
    await order.client.task_names.pause("refund")
    with patch.object(undos, "OVERDUE_MS", 2_000):
        await asyncio.sleep(1.5)
        assert (
            f"its undos wait for the end of job {(await order.shipment()).id}" in await shop.why()
        )
        assert not await order.problems("undos_overdue")
        await asyncio.sleep(2)
        (problem,) = await order.problems("undos_overdue")
        assert problem.subject == "ship"
        assert f"quorate why {shop.job.id}" in problem.fix

        await asyncio.sleep(4)
        assert "(refund), is pending" in await shop.why()
        assert [each.subject for each in await order.problems("undos_overdue")] == ["refund"]

        await order.client.task_names.resume("refund")
        await asyncio.sleep(1)
        assert shop.done[-1] == "refund"
        assert "its undo" not in await shop.why()
        assert not await order.problems("undos_overdue")


@pytest.mark.parametrize("how", ["message", "postponed"])
async def test_the_timeout_of_a_retried_workflow_ends_its_step_again(shop: Shop, how: str) -> None:
    order = Order(shop, "late workflow")
    await order.place(how)
    async with asyncio.timeout(5):
        await shop.job.wait()
    await order.client.workflows.retry(shop.job.id, confirm="yes")
    await asyncio.sleep(END_S + 3)
    assert shop.done == ["charge", "refund"] * 2


async def test_a_retried_caller_charges_and_calls_again(shop: Shop) -> None:
    order = Order(shop, "total timeout")
    await order.place("message", first="step with undo")
    await asyncio.sleep(3)
    await shop.retry(from_step="charge")
    assert shop.done == ["charge", "label", "void", "refund", "charge", "label"]
    assert len({*shop.keys["label"]}) == 2


@pytest.mark.parametrize("end", ENDS)
async def test_a_call_that_has_stopped_ends(shop: Shop, end: str) -> None:
    await Order(shop, end).place("bug", first="step")
    await asyncio.sleep(5)
    assert shop.done == ["charge", "label", "refund"]
