"""A result that JSON changes stops its job only if another job would receive that result."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from quorate import Context, Scheduler, Worker
from quorate.clients.response_types import JobView
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

app = Scheduler(name="shop")


@dataclass
class Discount:
    percent: int


@app.task()
async def discounts(number=0):
    return Discount(20)


@app.task(kind="process")
def discounts_in_process(number=0):
    return Discount(20)


@app.task()
async def bill(found=None):
    pass


@app.task()
async def parent(ctx: Context, name: str):
    return await ctx.call("discounts", app.tasks[name])


async def jobs_with_errors(task: str) -> list[JobView]:
    return [job async for job in app.client.jobs.iterate(name=task) if job.error_message]


@pytest.mark.parametrize(
    ("task", "protocol"),
    [(discounts, "stream"), (discounts, "poll"), (discounts_in_process, "stream")],
)
async def test_only_a_consumed_result_must_survive_json(task: Any, protocol: Any) -> None:
    async with local_node() as url:
        app.use_nodes([url])
        plain = await task.submit_many(range(20))
        followed = await task.submit_many(range(20), on_success=bill.job())
        async with Worker(app, protocol=protocol, slots=64, processes=1), asyncio.timeout(90):
            assert [await job.result() for job in plain] == [{"percent": 20}] * 20
            last = await app.chain(task.job(0), task.job(1)).submit()
            assert await last.result() == {"percent": 20}
            await app.chain(task, bill).submit()
            await parent.submit(task.name)
            stopped: list[JobView] = []
            while len(stopped) < len(followed) + 2:
                await asyncio.sleep(0.05)
                stopped = await jobs_with_errors(task.name)
            assert {job.id for job in followed} < {job.id for job in stopped}
            for job in stopped:
                assert (job.error_type, job.finished) == ("ReplayDiverged", False)
                assert "is sent as Discount" in (job.error_message or "")
        await app.close()
