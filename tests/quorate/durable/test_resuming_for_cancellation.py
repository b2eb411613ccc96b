"""The cluster resumes every function that has begun for its cancellation, unless told not to, and
keeps a function alive when its worker is lost or its replay diverges."""

import asyncio
from typing import Any

import pytest

from quorate import Context, ReplayDiverged, Scheduler, Worker
from quorate.cli.command_line import run
from quorate.errors import Conflict
from quorate.testing import local_node, simulated
from quorate.worker.runner import Runner


def shop(done: list[str], **options: Any) -> Scheduler:
    app = Scheduler(name="shop")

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
    app = Scheduler(name="shop")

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
    app, done, is_broken = Scheduler(name="shop"), list[str](), False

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
        return (await ctx.receive("note", str, timeout="9d")).payload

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
            await app.client.jobs.retry(job.id, priority=1)
        is_broken = False
        if by_hand:
            await app.client.jobs.retry(job.id)
        assert await job.result(5 if by_hand else "11m") == "hello"
    assert done == ["book"]


@pytest.mark.parametrize("selection", ["1", "--name=order"])
async def test_the_command_line_can_skip_a_clean_up_that_waits(
    selection: str, capsys: pytest.CaptureFixture[str]
) -> None:
    app = shop([])
    async with local_node() as url:
        app.use_nodes(url)
        job = await app.submit("order", 0)
        async with Worker(app):
            while len(await app.client.jobs.steps(job.id)) < 2:
                await app.client.jobs.get(job.id, wait=0.02)
        cancel = ["jobs", "cancel", "--nodes", url, "--no-json"]
        assert await asyncio.to_thread(run, [*cancel, job.id]) == 0
        assert "it ends when a worker has run its clean-up" in capsys.readouterr().out
        assert await asyncio.to_thread(run, [*cancel, selection, "--no-clean-up"]) == 0
        assert (await job.job()).status == "cancelled"
        await app.close()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_no_step_starts_if_the_job_was_cancelled_before_it_began(
    protocol: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a job has ended without clean-up, although its worker does not know that yet."""
    monkeypatch.setattr(Runner, "_stop_keys", lambda *_: None)
    done, is_over = list[str](), asyncio.Event()
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        async def charge() -> None:
            done.append("charge")
            is_over.set()

        @app.task()
        async def order(ctx: Context) -> None:
            await app.client.jobs.cancel(ctx.job_id)
            try:
                await ctx.run("charge", charge)
            finally:
                is_over.set()

        async with Worker(app, protocol=protocol, grace=0):
            job = await order.submit()
            await asyncio.wait_for(is_over.wait(), 30)
        assert ((await job.job()).status, done) == ("cancelled", [])
        await app.close()
