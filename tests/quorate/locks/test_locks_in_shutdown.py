"""A stopping worker neither waits for a retained lock, nor lets a function lose its lock."""

import asyncio

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context
from tests.quorate.locks.locked_bank import Refused


@simulation()
async def test_a_function_leaves_at_its_next_step_with_its_lock(cluster: ObservedCluster) -> None:
    ran: list[int] = []

    async def work(number: int) -> None:
        ran.append(number)
        await asyncio.sleep(1)

    @cluster.app.task(locks=["account"])
    async def long(ctx: Context, number: int) -> None:
        for step in range(20):
            await ctx.run(("work", step), work, number)

    worker = await cluster.start_worker(grace=None)
    jobs = [await long.submit(1), await long.submit(2)]
    await cluster.until(lambda: len(ran) == 2)
    worker.stop()
    await asyncio.wait_for(worker.task, 8)
    await cluster.start_worker()
    await jobs[1].result()
    assert ran == [1] * 20 + [2] * 20


@simulation()
async def test_a_function_leaves_only_after_its_lock_block(cluster: ObservedCluster) -> None:
    balances = [0]

    async def read() -> int:
        await asyncio.sleep(10)
        return balances[-1]

    @cluster.app.task()
    async def deposit(ctx: Context) -> None:
        async with cluster.app.lock("account"):
            balance = await ctx.run("read", read)
            await ctx.sleep("pause", 10)
            await ctx.run("write", balances.append, balance + 10)
        await ctx.run("report", asyncio.sleep, 100)

    worker = await cluster.start_worker(grace=None)
    first = await deposit.submit()
    await asyncio.sleep(1)
    worker.stop()
    await cluster.start_worker()
    second = await deposit.submit()
    await asyncio.wait_for(worker.task, 30)
    await asyncio.gather(first.result(), second.result())
    assert balances == [0, 10, 20]


@simulation()
async def test_a_lock_block_whose_call_has_no_worker_stops(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def child() -> None: ...

    @cluster.app.task()
    async def parent(ctx: Context) -> None:
        async with cluster.app.lock("account"):
            await ctx.run("read", asyncio.sleep, 2)
            await ctx.call("child", child)

    worker = await cluster.start_worker(grace=None)
    job = await parent.submit()
    await asyncio.sleep(1)
    worker.stop()
    await asyncio.wait_for(worker.task, 15)
    assert "`locks=`" in str(await cluster.app.client.jobs.why(job.id))


@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.parametrize("waiter", ["job", "step"])
@simulation()
async def test_a_waiter_leaves_only_if_no_worker_can_resume_the_holder(
    cluster: ObservedCluster, waiter: str, has_successor: bool
) -> None:
    errors = [Refused(retry_after=30)]

    async def write() -> None:
        if errors:
            raise errors.pop()

    @cluster.app.task(locks=["account"])
    async def holder(ctx: Context) -> None:
        await ctx.run("read", int)
        await ctx.run("write", write)

    async def enter() -> None:
        async with cluster.app.lock("account"):
            assert not errors

    @cluster.app.task()
    async def waiting(ctx: Context) -> None:
        await (enter() if waiter == "job" else ctx.run("enter", enter))

    worker = await cluster.start_worker(grace=None)
    await holder.submit()
    await asyncio.sleep(1)
    job = await waiting.submit()
    await asyncio.sleep(1)
    worker.stop()
    if has_successor:
        await cluster.start_worker()
    await asyncio.wait_for(worker.task, 40 if has_successor else 10)
    await cluster.start_worker()
    view = await job.wait()
    assert (view.status, view.failures, view.attempt) == ("completed", 0, 1 if has_successor else 2)
