"""The cluster resumes every function that has begun for its cancellation, unless told not to, and
keeps a function alive when its worker is lost or its replay diverges."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quorate import Context, ReplayDiverged, Scheduler, Worker
from quorate.errors import Conflict, QuorateError
from quorate.testing import local_node, simulated


def shop(done: list[str], **options: Any) -> Scheduler:
    app = Scheduler()

    async def charge(seconds: float) -> None:
        done.append("charge")
        await asyncio.sleep(seconds)

    @app.task(**options)
    async def order(seconds: float, ctx: Context) -> None:
        try:
            await ctx.run("charge", charge, seconds)
            await ctx.event("paid", timeout="9d")
        except BaseException:
            await ctx.run("refund", done.append, "refund")
            raise

    return app


async def why(app: Scheduler, job_id: str) -> str:
    return str(await app.client.transport.json("GET", f"/v1/jobs/{job_id}/why"))


async def test_a_cancellation_waits_for_a_worker_without_a_time_limit() -> None:
    done: list[str] = []
    app = shop(done, queue_timeout="1m")
    async with simulated(app, nodes=1) as world:
        job = await app.submit("order", 0)
        await world.run("5m")
        await app.client.queues.pause("default")
        assert (await job.cancel()).status == "pending"
        await world.run("1h")
        assert "was cancelled and waits for a worker" in await why(app, job.id)
        assert await app.client.jobs.cancel_many(name="order") == []  # It would skip the refund.
        await app.client.queues.resume("default")
        assert (await job.wait()).status == "cancelled"
    assert done == ["charge", "refund"]


@pytest.mark.parametrize("seconds", [0, 600], ids=["suspended", "in its first step"])
@pytest.mark.parametrize("how", ["default", "task", "job", "ids", "filter"])
async def test_only_an_explicit_option_skips_the_clean_up(how: str, seconds: float) -> None:
    done: list[str] = []
    app = shop(done, clean_up=how != "task")
    async with simulated(app, nodes=1) as world:
        job = await app.submit("order", seconds)
        await world.run("5m")
        if how == "ids":
            await app.client.jobs.cancel_many([job.id], clean_up=False)
        elif how == "filter":
            await app.client.jobs.cancel_many(name="order", clean_up=False)
        else:
            await job.cancel(clean_up=how != "job")
        await world.run("1m")
        assert (await job.job()).status == "cancelled"
    assert done == (["charge", "refund"] if how == "default" else ["charge"])


async def test_a_task_without_clean_up_is_not_resumed_for_its_deadline() -> None:
    done: list[str] = []
    app = shop(done, clean_up=False, total_timeout="1h")
    async with simulated(app, nodes=1):
        view = await (await app.submit("order", 0)).wait()
    assert (view.error_type, view.attempt, done) == ("deadline", 1, ["charge"])


async def test_a_deadline_that_ran_no_clean_up_step_can_be_retried() -> None:
    app = Scheduler()

    @app.task(total_timeout="1h")
    async def trial(ctx: Context) -> str:
        await ctx.sleep("trial", "2h")
        return "billed"

    async with simulated(app, nodes=1):
        job = await trial.submit()
        assert (await job.wait()).error_message == "total_timeout_seconds passed"
        await app.client.jobs.retry(job.id)
        assert await app.handle(job.id).result() == "billed"


async def test_losing_workers_during_a_wait_uses_up_no_retries() -> None:
    done: list[str] = []
    app = shop(done, max_retries=0)
    async with simulated(app, nodes=1) as world:
        job = await app.submit("order", 0)
        for attempt in range(1, 5):
            while (await job.job()).attempt < attempt:
                assert not world.jobs
                await world.run(1)
            await world.run(3)
            world.kill_worker()
        await world.run("10m")
        await job.cancel()
        assert (await job.wait()).status == "cancelled"
    assert done == ["charge", "refund"]


@pytest.mark.parametrize("by_hand", [False, True])
async def test_a_diverged_function_loses_nothing_and_resumes_after_a_fix(by_hand: bool) -> None:
    app, done, is_broken = Scheduler(), list[str](), False

    @app.task()
    async def book() -> None:
        done.append("book")

    @book.undo
    async def unbook(job: Any) -> None:
        done.append("unbook")

    @app.task(max_retries=0)
    async def trip(ctx: Context) -> Any:
        await ctx.call("book", book)
        if is_broken:
            raise ReplayDiverged("'new' instead of 'nap'")
        await ctx.sleep("nap", "1h")
        return await ctx.receive("note", str, timeout="9d")

    async with simulated(app, nodes=1) as world:
        job = await trip.submit()
        await world.run("5m")
        is_broken = True
        await world.run("2h")
        view = await job.job()
        assert (view.status, view.error_type) == ("pending", "ReplayDiverged")
        assert 5 < view.attempt < 15
        assert "instead of" in await why(app, job.id)
        metrics = await app.client.transport.request("GET", "/metrics")
        assert b"quorate_functions_diverged 1" in metrics.body
        await job.send("hello")
        with pytest.raises(Conflict, match="without options"):
            await app.client.jobs.retry(job.id, from_step="book")
        is_broken = False
        if by_hand:
            await app.client.jobs.retry(job.id)
        assert (await job.result(5 if by_hand else "11m"))["payload"] == "hello"
    assert done == ["book"]


async def test_below_level_13_a_record_announces_the_clean_up() -> None:
    done: list[str] = []
    app = shop(done)
    async with local_node(feature_level_max=12) as url:
        app.use_nodes(url)
        async with Worker(app):
            job = await app.submit("order", 600)
            while not done:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            with pytest.raises(QuorateError, match="feature level 13"):
                await job.cancel(clean_up=False)
            await job.cancel()
            assert (await job.wait(30)).status == "cancelled"
        await app.close()
    assert done == ["charge", "refund"]
