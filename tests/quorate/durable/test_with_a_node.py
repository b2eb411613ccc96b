"""Tests of durable functions on workers that are connected to a real node."""

import asyncio
import subprocess
import sys

import pytest

from quorate import BeginAgain, Context, Scheduler, current
from quorate.testing import local_node
from quorate.worker import Worker
from quorate.worker import job_context_backend as function_port

APART = """
import asyncio, sys
import quorate.worker
from quorate import Context, Scheduler
from quorate.executors import Tools, executors_for
from quorate.wire.frames.from_node import Assignment
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner
app = Scheduler(name="shop")
@app.task()
async def job(ctx: Context) -> None:
    ctx.log("said")
    ctx.progress(0.5)
async def main():
    runner = Runner(executors_for(app.tasks.values(), Tools(1)), ReportQueue(), 1)
    runner.start([Assignment(1, 1, "job")])
    await runner.wait_idle()
    runner.stop_accepting()
    print(runner.finished_count)
asyncio.run(main())
print(sorted(name for name in sys.modules if name.startswith("quorate.application.durable.")))
"""


async def test_functions_are_suspended_when_their_worker_is_full_or_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(function_port, "WAITING_MAX", function_port.MANY_WAITING_JOBS + 10)
    app = Scheduler(name="shop")
    entered: list[tuple[str, str]] = []

    @app.task(max_retries=0)
    async def approval(number: int, ctx: Context) -> str:
        entered.append((ctx.worker_id, ctx.job_id))
        first = await ctx.event("first", "first", timeout="1d")
        later = await ctx.event("later", "later", timeout="1d")
        return f"{number} {first and first.payload} {later and later.payload}"

    async def until_waiting(name: str) -> None:
        async with asyncio.timeout(60):
            for job in jobs:
                while name not in await names(job.id):  # noqa: ASYNC110 -- nobody tells
                    await asyncio.sleep(0.02)

    async def names(job_id: str) -> list[str]:
        steps = await app.client.transport.json("GET", f"/v1/jobs/{job_id}/steps")
        return [item["name"] for item in steps["items"]]

    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app, nodes=url, slots=2) as worker:
            jobs = [await approval.submit(number) for number in range(30)]
            await until_waiting("first")
            async with asyncio.timeout(30):
                while worker.running > 15:  # noqa: ASYNC110 -- nobody tells
                    await asyncio.sleep(0.02)
            await app.client.events.send("first", "a")
            await until_waiting("later")
        assert worker.has_left and not worker.running
        async with Worker(app, nodes=url, slots=2):
            await app.client.events.send("later", "b")
            results = [await job.result(timeout=30) for job in jobs]
            views = [await job.job() for job in jobs]
        await app.close()
    assert results == [f"{number} a b" for number in range(30)]
    assert {view.failures for view in views} == {0}
    assert len({worker for worker, _ in entered}) == 2


async def test_begin_again_keeps_events_and_forgets_steps() -> None:
    app = Scheduler(name="shop")
    keys: list[str] = []

    def charge() -> None:
        keys.append(current().step_key)

    @app.task(max_retries=0)
    async def account(total: int, ctx: Context) -> int:
        await ctx.run("charge", charge)
        deposit = await ctx.event("deposit", timeout="1m")
        if deposit is None or deposit.payload is None:
            return total
        raise BeginAgain(total + deposit.payload)

    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app, nodes=url):
            job = await account.submit(100)
            for amount in (1, 2, 3, None):
                await app.client.events.send("deposit", amount)
            assert await job.result(timeout=30) == 106
            assert (await job.job()).failures == 0
        await app.close()
    assert len(set(keys)) == 4


@pytest.mark.real
def test_jobs_without_steps_do_not_load_the_engine() -> None:
    run = [sys.executable, "-c", APART]
    told = subprocess.run(run, capture_output=True, text=True, timeout=100, check=True)
    count, modules = told.stdout.splitlines()
    assert (
        count == "1"
        and "quorate.application.durable.function_attempt" not in modules
        and "calls" in modules
    )
