"""Tests that a call costs the same instructions, however many others its function has gathered."""

import asyncio
from contextlib import suppress

import pytest
from steps import Steps

from quorate import Context, Scheduler, Task
from quorate.testing import simulated

FEW, MANY = 30, 300
GROWTH_MAX = 1.1

app = Scheduler(name="gathering")


@app.task()
async def same(number: int) -> int:
    return number


@app.task()
async def gather(count: int, ctx: Context) -> None:
    await asyncio.gather(*(ctx.call(number, same, number) for number in range(count)))


@app.task(locks=["ledger"])
async def book(number: int) -> None:
    await asyncio.sleep(0.01)


@app.task(locks=["account"])
async def gather_under_locks(count: int, ctx: Context) -> None:
    await asyncio.gather(*(ctx.call(number, book, number) for number in range(count)))


@app.task(locks=["account"])
async def listen_under_lock(count: int, ctx: Context) -> None:
    listener = asyncio.create_task(ctx.event("stop", "stop", timeout="1h"))
    await asyncio.gather(*(ctx.call(number, "unserved") for number in range(count)), listener)


@app.task()
async def give_up(count: int, ctx: Context) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await asyncio.gather(*(ctx.call(number, "unserved") for number in range(count)))


@pytest.mark.parametrize(
    "task", [gather, gather_under_locks, listen_under_lock, give_up], ids=lambda task: task.name
)
async def test_ten_times_the_calls_cost_ten_times_as_much(task: Task[None]) -> None:
    async def cost_per_call(count: int) -> float:
        with (steps := Steps()).counting():
            handle = await task.submit(count)
            if task is listen_under_lock:
                await asyncio.sleep(1)
                await handle.cancel()
            await handle.wait()
        return steps.total / count

    async with simulated(app, nodes=1, workers=1):
        await cost_per_call(1)  # It loads the code.
        assert await cost_per_call(MANY) <= GROWTH_MAX * await cost_per_call(FEW)
