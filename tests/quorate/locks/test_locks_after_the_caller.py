"""A lock outlasts its holder while that holder's calls and undos work, and that hangs no job."""

import asyncio
from contextlib import suppress

import pytest

from quorate import Context, EndedJob, NonRetryable, Retry, RetryLater
from quorate.testing import simulated
from tests.quorate.locks.locked_bank import Bank, check_state


class Shop(Bank):
    def __init__(self) -> None:
        super().__init__()

        @self.app.task()
        async def debit(seconds: float = 1) -> None:
            await self.add(-30, seconds)

        @self.app.task(locks=["account"])
        async def deposit() -> None:
            await self.add(50, 1)

        @self.app.task(locks=["account"])
        async def buy(ctx: Context) -> None:
            await ctx.call("debit", debit)
            await ctx.sleep("pause", 5)
            raise NonRetryable("out of stock")

        self.debit = debit
        self.deposit = deposit
        self.buy = buy

    async def add(self, amount: int, seconds: float) -> None:
        balance = self.balance
        await asyncio.sleep(seconds)
        self.balance = balance + amount


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("end", ["fails", "times out", "abandons", "cancel early", "cancel late"])
async def test_calls_and_undos_run_under_the_lock(shop: Shop, end: str, is_nested: bool) -> None:
    @shop.debit.undo
    async def refund(job: EndedJob[None]) -> None:
        await shop.add(30, 4)

    @shop.app.task()
    async def order(ctx: Context) -> None:
        if end == "abandons":
            with suppress(TimeoutError):
                async with asyncio.timeout(2):
                    await ctx.call("debit", shop.debit, 6)
            return
        await ctx.call("first debit", shop.debit, 6)
        await ctx.call("second debit", shop.debit)
        await ctx.sleep("pause", 20)
        raise NonRetryable("out of stock")

    @shop.app.task()
    async def outer(ctx: Context) -> None:
        await ctx.call("order", order)

    async with simulated(shop.app, nodes=1, workers=2) as world:
        task = outer if is_nested else order
        job = await task.submit(locks=["account"], total_timeout=3 if end == "times out" else 600)
        await world.run(1)
        await shop.deposit.submit()
        if end.startswith("cancel"):
            await world.run(1 if end == "cancel early" else 10)
            await job.cancel()
        for _ in range(20):
            await world.run(2)
            check_state(world)
        assert shop.balance == 50
        assert not (await shop.app.client.locks.list())


async def test_a_cancelled_call_without_an_undo_stops_under_the_lock(shop: Shop) -> None:
    @shop.app.task()
    async def stubborn() -> None:
        balance = shop.balance
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(60)
        await asyncio.sleep(3)
        shop.balance = balance - 30

    @shop.app.task(locks=["account"])
    async def order(ctx: Context) -> None:
        await ctx.call("debit", stubborn)

    async with simulated(shop.app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run(1)
        await shop.deposit.submit()
        await job.cancel()
        await world.run(20)
    assert shop.balance == 20


async def test_a_call_keeps_the_lock_through_its_sleep_and_backoff(shop: Shop) -> None:
    async def write(balance: int) -> None:
        shop.events.append("try")
        if len(shop.events) == 1:
            raise OSError("the database is down")
        shop.balance = balance

    @shop.app.task(retry=Retry(base_seconds=400, max_seconds=400, jitter=False))
    async def slow_debit(ctx: Context) -> None:
        balance = await ctx.run("read", shop.read)
        await ctx.sleep("pause", "10m")
        await ctx.run("write", write, balance - 30)

    @slow_debit.undo
    async def refund(job: EndedJob[None]) -> None:
        await shop.add(30, 4)

    @shop.app.task(locks=["account"])
    async def order(ctx: Context) -> None:
        await ctx.call("debit", slow_debit)

    async with simulated(shop.app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run(1)
        await shop.deposit.submit()
        await job.cancel()
        await world.settle("1h")
    assert shop.events == ["try", "try"]
    assert shop.balance == 50


@pytest.mark.parametrize("way", ["names it", "block", "call", "submit"])
async def test_an_undo_may_take_the_lock_itself(shop: Shop, way: str) -> None:
    @shop.app.task(locks=["account"])
    async def credit() -> None:
        await shop.add(30, 2)

    @shop.debit.undo(locks=["account"] if way == "names it" else [])
    async def refund(ctx: Context, job: EndedJob[None]) -> None:
        if way == "names it":
            await shop.add(30, 2)
        elif way == "block":
            async with shop.app.lock("account"):
                await shop.add(30, 2)
        elif way == "call":
            await ctx.call("credit", credit)
        else:
            await (await credit.submit()).result()

    async with simulated(shop.app, nodes=1, workers=1) as world:
        await shop.buy.submit()
        await world.run(1)
        await shop.deposit.submit()
        await world.run(20)
        check_state(world)
        assert shop.balance == 50


@pytest.mark.parametrize("trouble", ["backoff", "dead", "postponed", "event", "paused"])
async def test_an_undo_that_does_not_work_releases_the_lock(shop: Shop, trouble: str) -> None:
    @shop.debit.undo(retry=Retry(base_seconds=60, jitter=False))
    async def refund(ctx: Context, job: EndedJob[None]) -> None:
        if trouble == "event":
            await ctx.event("approved")
        errors = {"backoff": OSError(), "dead": NonRetryable("no"), "postponed": RetryLater(600)}
        raise errors[trouble]

    async with simulated(shop.app, nodes=1, workers=1) as world:
        if trouble == "paused":
            await shop.app.client.task_names.pause(refund.name)
        await shop.buy.submit()
        await world.run(1)
        await shop.deposit.submit()
        await world.run(320 if trouble == "paused" else 10)
        check_state(world)
        assert shop.balance == 20


async def test_why_names_the_undo_and_a_retry_waits_its_turn(shop: Shop) -> None:
    @shop.debit.undo
    async def refund(job: EndedJob[None]) -> None:
        await shop.add(30, 20)

    async with simulated(shop.app, nodes=1, workers=1) as world:
        job = await shop.buy.submit()
        await world.run(1)
        waiter = await shop.deposit.submit()
        await world.run(10)
        text = (await shop.app.client.jobs.why(waiter.id)).explanation
        assert f"lock account is held by the calls and undos of job {job.id}" in text
        assert "(refund) is running" in text
        await shop.app.client.jobs.retry(job.id, confirm="yes")
        check_state(world)
        await world.settle()
        check_state(world)
    assert shop.balance == 50
