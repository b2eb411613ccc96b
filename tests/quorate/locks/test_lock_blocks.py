"""A function stays on its worker inside an `app.lock` block, or stops if it cannot."""

import asyncio

import pytest

from quorate import Context, Retry, SyncContext
from quorate.testing import simulated
from tests.quorate.locks.locked_bank import Bank, check_state


@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize("seconds", [4, 70])
async def test_blocks_exclude_each_other_during_a_sleep(kind: str, seconds: int) -> None:
    bank = Bank()

    def plain(ctx: SyncContext, number: int) -> None:
        with bank.app.lock("x"):
            ctx.run("begin", bank.events.append, number)
            ctx.sleep("pause", seconds)
            ctx.run("end", bank.events.append, number)

    async def in_loop(ctx: Context, number: int) -> None:
        async with bank.app.lock("x"):
            await ctx.run("begin", bank.note, number)
            await ctx.sleep("pause", seconds)
            await ctx.run("end", bank.note, number)

    task = bank.app.task("block")(plain if kind == "plain" else in_loop)
    async with simulated(bank.app, nodes=1, workers=1) as world:
        await task.submit_many([1, 2])
        await world.settle()
    assert bank.events in ([1, 1, 2, 2], [2, 2, 1, 1])


@pytest.mark.parametrize("wait", ["sleep", "event", "call"])
async def test_a_wait_that_outlasts_the_timeout_stops_the_job(wait: str) -> None:
    bank = Bank()

    @bank.app.task(timeout=30)
    async def deposit(ctx: Context) -> None:
        async with bank.app.lock("account"):
            balance = await ctx.with_options(undo=bank.note).run("read", bank.read)
            if wait == "sleep":
                await ctx.sleep("pause", 100)
            elif wait == "event":
                await ctx.event("paid", timeout=100)
            else:
                await ctx.call("check", bank.check, 100)
            await ctx.run("write", bank.write, balance + 10)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await deposit.submit()
        await world.run(2 if wait == "sleep" else 30)
        assert "`locks=`" in str(await bank.app.client.jobs.why(job.id))
        await world.run(600)
        assert (await job.status(), bank.balance, bank.events) == ("pending", 0, [])
        await bank.app.client.jobs.retry(job.id, accept_changes=True, confirm="yes")
        await job.result(timeout=60)
    assert bank.balance == 10


async def test_a_job_that_has_lost_its_lock_can_be_cancelled() -> None:
    bank = Bank()

    @bank.app.task(timeout=30)
    async def deposit(ctx: Context) -> None:
        async with bank.app.lock("account"):
            await ctx.with_options(undo=bank.note).run("read", bank.read)
            await ctx.sleep("pause", 100)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await deposit.submit()
        await world.run(5)
        await job.cancel()
        await world.settle("5m")
        assert (await job.status(), bank.events) == ("cancelled", [0])


async def test_a_wait_that_ends_in_time_may_have_a_long_timeout() -> None:
    bank = Bank()

    @bank.app.task(timeout=30)
    async def deposit(ctx: Context) -> None:
        async with bank.app.lock("account"):
            await ctx.run("read", bank.read)
            await ctx.event("paid", timeout="1d")
        await ctx.sleep("pause", "1h")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await deposit.submit()
        await world.run(5)
        await bank.app.client.events.send("paid")
        await job.result(timeout="2h")


async def test_jobs_that_wait_for_a_block_leave_a_slot_for_its_calls() -> None:
    bank = Bank()

    @bank.app.task(max_retries=0)
    async def deposit(ctx: Context, number: int) -> None:
        async with bank.app.lock("account"):
            balance = await ctx.run("read", asyncio.sleep, 3 * (not number), bank.balance)
            await ctx.call("check", bank.check)
            await ctx.run("write", bank.write, balance + 1)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await deposit.submit_many(range(40))
        await world.settle("10m")
    assert bank.balance == 40


@pytest.mark.parametrize("earlier_blocks", [0, 2])
@pytest.mark.parametrize("wait", ["step", "sleep"])
@pytest.mark.parametrize("fault", ["kill", "long outage", "timeout"])
async def test_an_interrupted_block_loses_no_update(
    fault: str, wait: str, earlier_blocks: int
) -> None:
    bank = Bank()
    backoff = 90 if fault == "long outage" else 1
    delays = [1_000 if fault == "timeout" else 60]

    async def pause() -> None:
        await asyncio.sleep(delays.pop() if delays else 0)

    @bank.app.task(timeout=200, retry=Retry(strategy="fixed", base_seconds=backoff, jitter=False))
    async def deposit(ctx: Context) -> None:
        for number in range(earlier_blocks + 1):
            async with bank.app.lock("account"):
                balance = await ctx.run(("read", number), bank.read)
                if number == earlier_blocks and wait == "sleep":
                    await ctx.sleep("pause", 100)
                if number == earlier_blocks:
                    await ctx.run("check", pause)
                await ctx.run(("write", number), bank.write, balance + 10)

    async def rival() -> None:
        async with bank.app.lock("account"):
            bank.balance += 1

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await deposit.submit()
        await world.run(5)
        waiting = asyncio.create_task(rival())
        if fault != "timeout":
            world.kill_worker()
        for _ in range(8):
            await world.run(20)
            check_state(world)
        await job.result(timeout="10m")
        await asyncio.wait_for(waiting, 5)
    assert bank.balance == 10 * earlier_blocks + 11


@pytest.mark.parametrize(("end", "seconds"), [("cancelled", 40), ("paused", 340)])
async def test_an_interrupted_block_does_not_keep_its_lock_for_ever(end: str, seconds: int) -> None:
    bank = Bank()

    @bank.app.task(queue="deposits")
    async def deposit(ctx: Context) -> None:
        async with bank.app.lock("account"):
            await ctx.run("read", bank.read)
            await ctx.run("check", asyncio.sleep, 60)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await deposit.submit()
        await world.run(5)
        await bank.app.client.queues.pause("deposits")
        world.kill_worker()
        await world.run(60)
        assert job.id in (await bank.app.client.locks.get("account")).owner
        if end == "cancelled":
            await job.cancel(clean_up=False)
        async with bank.app.lock("account", wait=seconds):
            check_state(world)


async def test_a_long_sleep_that_loses_a_race_stops_nothing() -> None:
    bank = Bank()

    @bank.app.task(timeout=30)
    async def deposit(ctx: Context) -> None:
        async with bank.app.lock("account"):
            limit = asyncio.create_task(ctx.sleep("limit", "1h"))
            check = asyncio.create_task(ctx.call("check", bank.check, 8))
            await asyncio.wait([limit, check], return_when="FIRST_COMPLETED")
            limit.cancel()

    async with simulated(bank.app, nodes=1, workers=1):
        await (await deposit.submit()).result(timeout=20)
