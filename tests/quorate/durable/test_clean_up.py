"""Cancelling a job runs the steps in its `except` and `finally` blocks, and nothing else does."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from cluster.machine.reducers.schedules.overlap import REPLACED_TEXT
from quorate import (
    BeginAgain,
    Client,
    Context,
    NonRetryable,
    Retry,
    RetryLater,
    Scheduler,
    SyncContext,
    Worker,
)
from quorate.errors import Conflict
from quorate.testing import local_node, simulated

CLEAN_UP = ["reserve", "release", "refund"]


def booking(done: list[str]) -> Scheduler:  # noqa: PLR0915 -- a list of small tasks
    app = Scheduler(name="shop")

    async def body(ctx: Context, where: str) -> None:
        if where == "step":
            await ctx.run("long", asyncio.sleep, 3_000)
        elif where == "thread":
            await ctx.run("long", time.sleep, 700)
        elif where == "event":
            await ctx.event("paid", timeout="9d")
        else:
            await ctx.sleep("long", "9d")
        await ctx.run("ship", done.append, "ship")

    @app.task(timeout="1h")
    async def with_finally(where: str, ctx: Context) -> None:
        try:
            await ctx.run("reserve", done.append, "reserve")
            await body(ctx, where)
        finally:
            await ctx.run("release", done.append, "release")
            await ctx.sleep("settle", "1h")
            await ctx.run("refund", done.append, "refund")

    @app.task(timeout="1h")
    async def with_except(where: str, ctx: Context) -> None:
        await ctx.run("reserve", done.append, "reserve")
        try:
            await asyncio.gather(body(ctx, where))
        except asyncio.CancelledError:  # Swallowed, but the job is still cancelled.
            await ctx.run("release", done.append, "release")
            await ctx.run("refund", done.append, "refund")
        raise BeginAgain(where)

    @asynccontextmanager
    async def reserved(ctx: Context) -> AsyncIterator[None]:
        await ctx.run("reserve", done.append, "reserve")
        try:
            yield
        finally:
            await ctx.run("release", done.append, "release")
            await ctx.run("refund", done.append, "refund")

    @app.task(timeout="1h")
    async def with_manager(where: str, ctx: Context) -> None:
        async with reserved(ctx):
            await body(ctx, where)

    @app.task(timeout="1h")
    def plain(where: str, ctx: SyncContext) -> None:
        try:
            ctx.run("reserve", done.append, "reserve")
            ctx.run("long", time.sleep, 700) if where == "thread" else ctx.sleep("long", "9d")
            ctx.run("ship", done.append, "ship")
        finally:
            ctx.run("release", done.append, "release")
            ctx.run("refund", done.append, "refund")

    @app.task()
    async def caller(where: str, ctx: Context) -> None:
        await ctx.call("child", with_finally, where)

    @app.task()
    async def without(where: str, ctx: Context) -> None:
        await body(ctx, where)

    @app.task()
    async def failing(where: str, ctx: Context) -> None:
        def release() -> None:
            if "mended" not in done:
                raise NonRetryable("the warehouse is closed")

        try:
            await body(ctx, where)
        finally:
            await ctx.run("release", release)

    return app


@pytest.mark.parametrize(
    ("task", "where"),
    [
        *(("with_finally", where) for where in ("step", "thread", "event", "sleep")),
        *((task, "sleep") for task in ("with_except", "with_manager", "plain", "caller")),
        ("with_except", "step"),
        ("plain", "thread"),
    ],
)
async def test_clean_up_steps_run_once_and_are_saved(task: str, where: str) -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit(task, where)
        await world.run("10m")
        assert done == ["reserve"]  # The suspension has run no clean-up.
        await job.cancel()
        await world.settle("1d")
        steps = await app.client.jobs.steps(job.id)
    assert done == CLEAN_UP
    assert {each.status for each in world.jobs} == {"cancelled"}
    assert world.jobs[0].error_message == "cancelled by a client"
    assert task == "caller" or {*CLEAN_UP} <= {str(step.name) for step in steps}


@pytest.mark.parametrize(("task", "where"), [("with_finally", "step"), ("plain", "thread")])
async def test_a_worker_that_stops_runs_no_clean_up(task: str, where: str) -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit(task, where)
        await world.run("10m")
        (worker,) = (each for each in world.cluster.workers.values() if each.running)
        worker.stop()
        await job.result()
    assert done == ["reserve", "ship", "release", "refund"]


@pytest.mark.parametrize("how", ["gather", "wait"])
async def test_every_parallel_branch_cleans_up(how: str) -> None:
    app, done = Scheduler(name="shop"), list[int]()

    async def book(ctx: Context, hours: int) -> None:
        try:
            await ctx.sleep(("trip", hours), "9d")
        finally:
            await ctx.sleep(("settle", hours), f"{hours}h")
            await ctx.run(("refund", hours), done.append, hours)

    @app.task(timeout="1d")
    async def trip(ctx: Context) -> None:
        branches = [asyncio.create_task(book(ctx, hours)) for hours in (1, 2, 3)]
        await (asyncio.gather(*branches) if how == "gather" else asyncio.wait(branches))

    async with simulated(app, nodes=1) as world:
        job = await trip.submit()
        await world.run("10m")
        await job.cancel()
        await world.run("150m")
        for worker in [*world.cluster.workers.values()]:
            world.cluster.kill_worker(worker)
        await world.settle("1d")
    assert done == [1, 2, 3] and [each.status for each in world.jobs] == ["cancelled"]


async def test_a_function_of_an_encrypted_tenant_cleans_up() -> None:
    done, is_waiting = list[str](), asyncio.Event()
    async with local_node(encryption_key=f"red={'ab' * 32}") as url:
        async with Client(url) as anybody:
            first = await anybody.access.init()
        app = Scheduler(url, name="shop", key=first.key)
        await app.client.access.encrypt("red")
        red = Client(url, key=(await app.client.access.create("a", "admin", tenant="red")).key)

        @app.task()
        async def order(ctx: Context) -> None:
            try:
                await ctx.run("reserve", is_waiting.set)
                await ctx.sleep("long", "9d")
            finally:
                await ctx.run("release", done.append, "release")

        async with red, Worker(app, queues=["red.default"]):
            job = await red.submit("order")
            await is_waiting.wait()
            await job.cancel()
            assert (await job.wait(30)).status == "cancelled"
            assert "(cancelled)" in [step.name for step in await red.jobs.steps(job.id)]
        await app.close()
    assert done == ["release"]


async def test_a_later_cancellation_skips_the_rest_of_the_clean_up() -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit("with_finally", "sleep")
        await world.run("10m")
        for _ in range(2):  # A request that is repeated at once changes nothing.
            assert (await app.client.jobs.cancel(job.id)).status != "cancelled"
        await world.run("10m")
        assert "clean-up" in str(await app.client.transport.json("GET", f"/v1/jobs/{job.id}/why"))
        assert (await app.client.jobs.cancel(job.id)).status == "cancelled"
        await world.run("2h")
    assert done == ["reserve", "release"]


async def test_a_failed_clean_up_is_a_dead_letter_that_a_retry_finishes() -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit("failing", "sleep")
        await world.run("10m")
        await job.cancel()
        await world.settle()
        done.append("mended")
        await app.client.jobs.retry(job.id)
        await world.settle()
    assert [each.status for each in world.jobs] == ["failed", "cancelled"]
    assert done == ["mended"]


@pytest.mark.parametrize("max_retries", [0, 3])
@pytest.mark.parametrize(
    ("task", "where"),
    [
        *(("with_finally", where) for where in ("step", "thread", "event", "sleep")),
        ("with_except", "step"),
        ("plain", "sleep"),
        ("plain", "thread"),
    ],
)
async def test_clean_up_runs_when_the_total_timeout_passes(
    task: str, where: str, max_retries: int
) -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit(task, where, total_timeout="5m", max_retries=max_retries)
        await world.settle("1d")
        view = await job.job()
        assert (view.status, view.total_timeout_seconds) == ("failed", 300)
        with suppress(Conflict):  # A retry must not ship what the function has refunded.
            await app.client.jobs.retry(job.id)
        await world.settle("1d")
    assert done == CLEAN_UP
    assert {(each.status, each.error_type) for each in world.jobs} == {("failed", "deadline")}
    assert "clean-up steps of the function have run" in str(world.jobs[0].error_message)


async def test_clean_up_runs_when_the_total_timeout_leaves_no_time_for_a_retry() -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        retry = Retry(strategy="fixed", base_seconds=600, max_seconds=600, jitter=False)
        options: dict[str, Any] = {"timeout": "5m", "total_timeout": "6m", "max_retries": 1}
        await app.submit("with_finally", "step", retry=retry, **options)
        await world.settle("1d")
    assert done == CLEAN_UP
    assert [each.error_type for each in world.jobs] == ["deadline"]


async def test_the_total_timeout_does_not_cut_the_clean_up_of_a_cancelled_job_short() -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        job = await app.submit("with_finally", "sleep", total_timeout="20m")
        await world.run("10m")
        await job.cancel()
        await world.settle("1d")
    assert done == CLEAN_UP
    assert [each.status for each in world.jobs] == ["cancelled"]


@pytest.mark.parametrize("where", ["step", "sleep"])
@pytest.mark.parametrize("overlap", ["cancel_other", "terminate_other"])
async def test_a_run_that_its_schedule_replaces_cleans_up(overlap: Any, where: str) -> None:
    done: list[str] = []
    app = booking(done)
    async with simulated(app, nodes=1) as world:
        schedules = app.client.schedules
        await schedules.put("trip", "with_finally", payload=where, every="300d", overlap=overlap)
        for _ in range(2):
            await schedules.trigger("trip", overlap=overlap)
            await world.run("10m")
        if overlap == "cancel_other":
            await schedules.trigger("trip", overlap=overlap)  # The clean-up goes on.
        await world.run("1h" if where == "sleep" else "51m")
    if overlap == "cancel_other":
        assert done == [*CLEAN_UP, "reserve"]
    else:
        assert sorted(done[:3]) == ["release", "reserve", "reserve"] and "refund" in done
    cancelled = [each for each in world.jobs if each.status == "cancelled"]
    assert [each.error_message for each in cancelled] == [REPLACED_TEXT]


async def test_a_cancelled_workflow_ends_after_the_clean_up_of_its_jobs() -> None:
    done: list[str] = []
    app = Scheduler(name="shop")
    flow = app.workflow("trip")

    @flow.task()
    async def book(ctx: Context) -> None:
        try:
            await ctx.sleep("long", "9d")
        finally:
            await ctx.run("release", done.append, "release")

    async with simulated(app, nodes=1) as world:
        run = await flow.submit()
        await world.run("10m")
        await run.cancel()
        await world.settle("1d")
        assert (await app.client.workflows.get(run.id)).status == "cancelled"
    assert done == ["release"]


async def test_a_node_keeps_decisions_and_resumes_for_clean_up() -> None:
    done, is_waiting = list[str](), asyncio.Event()
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(retry={"strategy": "fixed", "base_seconds": 0.01})
        async def order(ctx: Context) -> None:
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(ctx.event("paid", timeout="1d"), 0.01)
                    done.append("ship")
                await ctx.run("refund", app.client.events.send, "paid")
                if ctx.attempt == 1:
                    raise RetryLater(0.01)
                is_waiting.set()
                await ctx.sleep("long", "9d")
            finally:
                if ctx.cancelled:
                    await ctx.run("release", done.append, "release")

        async with Worker(app):
            job = await order.submit()
            await is_waiting.wait()
            await job.cancel()
            assert (await job.wait(30)).status == "cancelled"
        names = [step.name for step in await app.client.jobs.steps(job.id)]
        await app.close()
    assert "ship" not in done and ["paid", "(cut off)"] in names
    assert "release" in names


STOP = (Exception, asyncio.CancelledError)


class Lease:
    """Only its exit makes a call."""

    def __init__(self, release: Any) -> None:
        self.release = release

    async def __aenter__(self) -> None: ...
    async def __aexit__(self, *_: object) -> None:
        await self.release()

    def __enter__(self) -> None: ...
    def __exit__(self, *_: object) -> None:
        self.release()


@asynccontextmanager
async def released(release: Any) -> AsyncIterator[None]:
    try:
        yield
    finally:
        await release()


async def in_class(ctx: Context, release: Any) -> None:
    async with Lease(release):
        await ctx.sleep("long", "9d")


async def in_variable(ctx: Context, release: Any) -> None:
    lease = Lease(release)
    async with lease:
        await ctx.sleep("long", "9d")


async def in_generator(ctx: Context, release: Any) -> None:
    async with released(release):
        await asyncio.gather(ctx.sleep("long", "9d"))


async def in_named_handler(ctx: Context, release: Any) -> None:
    try:
        await ctx.sleep("long", "9d")
    except STOP:
        await release()
        raise


def plain_in_class(ctx: SyncContext, release: Any) -> None:
    with Lease(release):
        ctx.sleep("long", "9d")


def plain_in_list(ctx: SyncContext, release: Any) -> None:
    undo = [release]
    try:
        ctx.sleep("long", "9d")
    finally:
        for each in reversed(undo):
            each()


@pytest.mark.parametrize(
    "body", [in_class, in_variable, in_generator, in_named_handler, plain_in_class, plain_in_list]
)
async def test_a_suspended_function_is_resumed_for_clean_up_of_every_form(body: Any) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task()
    async def booking(ctx: Context) -> None:
        await body(ctx, lambda: ctx.run("release", done.append, "release"))

    @app.task()
    def plain(ctx: SyncContext) -> None:
        body(ctx, lambda: ctx.run("release", done.append, "release"))

    async with simulated(app, nodes=1) as world:
        job = await (plain if body.__name__.startswith("plain") else booking).submit()
        await world.run("10m")
        await job.cancel()
        await world.settle("1d")
    assert (done, world.jobs[0].status) == (["release"], "cancelled")


async def test_locks_and_timeouts_are_no_clean_up() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def waits(ctx: Context) -> None:
        lock = asyncio.Lock()
        async with lock, asyncio.TaskGroup():
            with suppress(KeyError), ctx.part("first"):
                await ctx.run("step", int)
        await ctx.sleep("long", "9d")

    async with simulated(app, nodes=1) as world:
        job = await waits.submit()
        await world.run("10m")
        assert [step.kind for step in await app.client.jobs.steps(job.id)] == ["step", "sleep"]


@pytest.mark.parametrize("how", ["gather", "group", "wait_for", "except", "uninterrupted"])
async def test_a_cancellation_lets_running_clean_up_finish(how: str) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    async def slowly(name: str) -> None:
        await asyncio.sleep(100)
        done.append(name)

    @app.task(timeout="1h")
    async def booking(ctx: Context) -> None:
        if how == "except":
            try:
                raise NonRetryable("no room")
            except NonRetryable:
                await ctx.run("release", slowly, "release")
                await ctx.run("refund", slowly, "refund")
                raise
        if how == "uninterrupted":
            with ctx.uninterrupted():
                await ctx.run("release", slowly, "release")
                await asyncio.sleep(10)
                await ctx.run("refund", slowly, "refund")
            await ctx.run("ship", slowly, "ship")
        await undo(ctx)

    async def undo(ctx: Context) -> None:
        try:
            await ctx.run("reserve", int)
            raise NonRetryable("no room")
        finally:
            if how == "gather":
                await asyncio.gather(ctx.run("release", slowly, "release"))
            elif how == "group":
                async with asyncio.TaskGroup() as group:
                    group.create_task(ctx.run("release", slowly, "release"))
            else:
                await asyncio.wait_for(ctx.run("release", slowly, "release"), 999)
            await asyncio.gather(ctx.run("refund", slowly, "refund"))

    async with simulated(app, nodes=1) as world:
        job = await booking.submit()
        await world.run("50s")
        await job.cancel()
        await world.settle("1d")
    assert done == ["release", "refund"]


@pytest.mark.parametrize("how", ["raises", "in parallel", "times out", "plain"])
async def test_a_retry_is_refused_after_compensation_for_an_error_outside_steps(how: str) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(timeout="1m", max_retries=0, on_error="fail")
    async def trip(ctx: Context) -> None:
        await ctx.run("flight", done.append, "flight")
        try:
            if "fixed" not in done:
                await ctx.run("hotel", asyncio.sleep, 100 if how == "times out" else 0)
                raise KeyError("a bug")
        except BaseException:
            cancel = ctx.run("cancel flight", done.append, "cancel flight")
            await (asyncio.gather(cancel) if how == "in parallel" else cancel)
            raise

    @app.task(max_retries=0, on_error="fail")
    def plain(ctx: SyncContext) -> None:
        ctx.run("flight", done.append, "flight")
        try:
            if "fixed" not in done:
                raise KeyError("a bug")
        except KeyError:
            ctx.run("cancel flight", done.append, "cancel flight")
            raise

    async with simulated(app, nodes=1) as world:
        job = await (plain if how == "plain" else trip).submit()
        await world.settle("1d")
        done.append("fixed")
        with pytest.raises(Conflict, match="--from"):
            await app.client.jobs.retry(job.id)
        await app.client.jobs.retry(job.id, from_step="flight")
        await job.result()
    assert done == ["flight", "cancel flight", "fixed", "flight"]


async def test_an_automatic_retry_after_clean_up_is_refused() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=1, on_error="fail")
    async def order(ctx: Context) -> None:
        try:
            await ctx.run("reserve", int)
            raise ConnectionError
        finally:
            await ctx.run("release", int)

    async with simulated(app, nodes=1) as world:
        job = await order.submit()
        await world.settle("1d")
        (log,) = await app.client.jobs.logs(job.id)
    assert "not retried, because the step 'release' has run" in log.text
    assert [(each.status, each.attempt) for each in world.jobs] == [("failed", 1)]
