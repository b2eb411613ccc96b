"""Compensation with a real node: calls that finish late, and retries after a saga."""

import asyncio
import threading
import time
from contextlib import suppress
from typing import Any

import pytest

from quorate import Context, EndedJob, JobFailed, NonRetryable, QuorateError, Scheduler, Worker
from quorate.cli import main
from quorate.testing import local_node, simulated


async def test_a_plain_call_that_finishes_after_its_sibling_failed_is_undone() -> None:
    began, undone = threading.Event(), asyncio.Event()
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        await app.client.upgrade()

        @app.task()
        def car(ctx: Context) -> str:
            began.set()
            while not ctx.cancelled:
                threading.Event().wait(0.01)
            return "car 7"

        @car.undo(finish_calls=False)
        async def cancel_car(job: EndedJob) -> None:
            assert job.output == "car 7"
            undone.set()

        @app.task()
        def hotel() -> None:
            began.wait(20)
            raise NonRetryable("full")

        @app.task(max_retries=0)
        async def trip(ctx: Context) -> None:
            await asyncio.gather(ctx.call("car", car), ctx.call("hotel", hotel))

        async with Worker(app):
            with pytest.raises(JobFailed):
                await (await trip.submit()).result(20)
            await asyncio.wait_for(undone.wait(), 20)
            cars = [job.status async for job in app.client.jobs.iterate(name="car")]
            assert cars == ["completed"]
        await app.close()


async def test_a_retry_after_a_saga_is_refused_until_it_says_how(
    capsys: pytest.CaptureFixture[str],
) -> None:
    done: list[str] = []
    full = True

    async def do(what: str) -> None:
        done.append(what)
        if what == "hotel" and full:
            raise NonRetryable("full")

    async with local_node() as url:
        app = Scheduler(url, name="shop")
        client = app.client
        await client.upgrade()

        async def cli(*argv: str) -> str:
            await asyncio.to_thread(main, [*argv, "--nodes", url])
            return capsys.readouterr().err

        @app.task(max_retries=0)
        async def trip(ctx: Context) -> str:
            await ctx.run("flight", do, "flight")
            try:
                await ctx.run("hotel", do, "hotel")
            except NonRetryable:
                await ctx.run("cancel flight", do, "cancel flight")
                raise
            return "booked"

        async def fails(job_id: str) -> None:
            with pytest.raises(JobFailed, match="full"):
                await app.handle(job_id).result(20)

        async with Worker(app):
            job = await trip.submit()
            await fails(job.id)
            with pytest.raises(QuorateError, match="--from STEP"):
                await client.jobs.retry(job.id)
            (item,) = await client.jobs.retry_many([job.id])
            assert not item.ok and "--from STEP" in str(item.detail)
            assert "--from STEP" in await cli("jobs", "retry", "--name", "trip")
            assert "--from STEP" in await cli("dlq", "replay", "--all")

            assert not await cli("jobs", "retry", job.id, "--failed-steps", "keep")
            await fails(job.id)
            assert (await client.dlq.replay([job.id], failed_steps="keep"))["count"] == 1
            await fails(job.id)
            assert done == ["flight", "hotel", "cancel flight"]
            assert (await client.jobs.retry_many([job.id], failed_steps="repeat", confirm="yes"))[
                0
            ].ok
            await fails(job.id)
            assert done[3:] == ["hotel"]

            full = False
            await client.jobs.retry(job.id, from_step="flight")
            assert await app.handle(job.id).result(20) == "booked"
            assert done[4:] == ["flight", "hotel"]
        await app.close()


async def test_a_workflow_does_not_retry_a_function_past_its_compensation() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        await app.client.upgrade()

        @app.task(max_retries=0)
        async def trip(ctx: Context) -> None:
            try:
                await ctx.run("hotel", int, "full")
            finally:
                await ctx.run("cancel flight", int)

        async with Worker(app):
            flow = await app.client.transport.json(
                "POST", "/v1/workflows", {"name": "w", "steps": [{"id": "trip", "name": "trip"}]}
            )
            await app.client.transport.json("GET", f"/v1/workflows/{flow['id']}?wait=20")
            with pytest.raises(QuorateError, match="--from STEP"):
                await app.client.workflows.retry(flow["id"])
        await app.close()


def shop(done: list[str]) -> Scheduler:
    """`order` books with an undo and charges. Its step `check` fails the first time."""
    app = Scheduler(name="shop")

    @app.task()
    async def book() -> None:
        done.append("book")

    @book.undo()
    async def unbook(job: EndedJob) -> None:
        done.append("undo")

    async def check() -> None:
        done.append("check")
        if done.count("check") == 1:
            raise NonRetryable("closed")

    @app.task()
    async def order(wait: int, ctx: Context) -> None:
        try:
            await ctx.call("book", book)
            await ctx.run("charge", done.append, "charge")
            await ctx.sleep("cooling off", wait)
            await ctx.run("check", check)
            await ctx.run("ship", done.append, "ship")
        except asyncio.CancelledError:
            await ctx.run("refund", done.append, "refund")
            await ctx.run("check refund", check)
            raise

    return app


async def test_a_retry_continues_the_clean_up_after_calls_were_undone() -> None:
    done: list[str] = []
    app = shop(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit("order", 3_600)
        await world.run("10m")
        await job.cancel()
        await world.run("10m")
        assert done == ["book", "charge", "refund", "check", "undo"]
        await app.client.jobs.retry(job.id)
        await world.settle("1d")
        assert (await app.client.jobs.get(job.id)).status == "cancelled"
    assert done[5:] == ["check"]


@pytest.mark.parametrize(
    ("how", "again"),
    [
        ({"failed_steps": "repeat"}, ["book", "check", "ship"]),
        ({"failed_steps": "keep"}, ["book", "check", "ship"]),
        ({"from_step": "book"}, ["book", "charge", "check", "ship"]),
        ({"from_step": "check"}, ["book", "check", "ship"]),
    ],
)
async def test_a_retry_after_an_undo_repeats_no_step_unless_it_is_told_to(
    how: dict[str, Any], again: list[str]
) -> None:
    done: list[str] = []
    app = shop(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit("order", 1)
        await world.run("10m")
        assert done == ["book", "charge", "check", "undo"]
        with pytest.raises(QuorateError, match="--from book"):
            await app.client.jobs.retry(job.id)
        await app.client.jobs.retry(job.id, confirm="yes", **how)
        await world.settle("1d")
        assert (await app.client.jobs.get(job.id)).status == "completed"
    assert done[4:] == again


@pytest.mark.parametrize("has_left", [False, True])
async def test_the_clean_up_waits_for_a_cancelled_call_that_has_an_undo(has_left: bool) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(timeout="1h")
    async def charge() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(3_000)
        await asyncio.sleep(4)
        done.append("charged")

    @charge.undo()
    async def uncharge(job: EndedJob) -> None:
        done.append("undo")

    @app.task()
    async def order(ctx: Context) -> None:
        try:
            await ctx.call("charge", charge)
        except asyncio.CancelledError:
            await ctx.run("refund", done.append, "refund")
            raise

    async with simulated(app, nodes=1) as world:
        job = await order.submit()
        await world.run("10m" if has_left else "0.5s")
        await job.cancel()
        await world.settle("1d")
        assert (await app.client.jobs.get(job.id)).status == "cancelled"
    assert [each for each in done if each != "undo"] == ["charged", "refund"]
    assert done.count("undo") == 1


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_plain_call_with_an_undo_is_not_interrupted(
    protocol: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.runner.COOPERATIVE_SECONDS", 0.0)
    began, undone = threading.Event(), asyncio.Event()
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        await app.client.upgrade()

        @app.task()
        def charge(ctx: Context) -> None:
            began.set()
            while not ctx.cancelled:
                time.sleep(0.01)
            time.sleep(0.3)  # The worker checks several times whether to interrupt it.

        @charge.undo(finish_calls=False)
        async def refund(job: EndedJob) -> None:
            undone.set()

        @app.task()
        async def order(ctx: Context) -> None:
            await ctx.call("charge", charge)

        async with Worker(app, protocol=protocol):
            job = await order.submit()
            await asyncio.to_thread(began.wait, 20)
            await job.cancel()
            await asyncio.wait_for(undone.wait(), 20)
        await app.close()
