"""Durable functions for the end-to-end tests. Each execution of a step is recorded in a file."""

import asyncio

from quorate import Context, Scheduler, current
from tests.e2e.tasks import is_open, record

app = Scheduler(name="shop")
PART = 16  # steps of each job between two faults


async def work(number: int) -> int:
    await is_open(number // PART)
    ctx = current()
    record(f"{ctx.job_id}:{number} {ctx.attempt} {ctx.step_key}")
    await asyncio.sleep(0.02)
    return number


@app.task(max_retries=3)
async def long_way(count: int, ctx: Context) -> int:
    """Two branches side by side, one of which rests now and then."""

    async def branch(begin: int) -> int:
        total = 0
        for number in range(begin, count, 2):
            total += await ctx.run(("item", number), work, number)
            if number % 20 == 0:
                await ctx.sleep(("rest", number), 0.05)
        return total

    async with asyncio.TaskGroup() as group:
        branches = [group.create_task(branch(begin)) for begin in (0, 1)]
    paid = await ctx.event("paid", f"paid:{ctx.job_id}", timeout="5m")
    assert paid is not None
    return sum(each.result() for each in branches) + int(paid.payload)
