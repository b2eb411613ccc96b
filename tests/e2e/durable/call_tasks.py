"""Durable functions that call other tasks, for the end-to-end tests."""

import asyncio

from quorate import Context, EndedJob, NonRetryable, Scheduler
from tests.e2e.tasks import is_open, record

app = Scheduler(name="shop")
PART = 8  # calls of each trip between two faults


@app.task(max_retries=5)
async def book(trip: int, number: int, ctx: Context) -> int:
    await is_open(number // PART)
    record(f"book {trip} {number} {ctx.job_id}")
    await asyncio.sleep(0.05)
    return number


@book.undo(max_retries=9)
async def give_back(job: EndedJob, ctx: Context) -> None:
    record(f"undo {job.id} {job.output} {ctx.job_id}")


@app.task(max_retries=0)
async def trip(number: int, calls: int, fails: bool, ctx: Context) -> int:
    """Calls two at a time."""
    total = 0
    for first in range(0, calls, 2):
        pair = (ctx.call(("book", n), book, number, n) for n in (first, first + 1))
        total += sum(await asyncio.gather(*pair))
    if fails:
        raise NonRetryable("there is no such place")
    return total
