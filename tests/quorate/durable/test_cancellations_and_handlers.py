"""How a function meets cancellations, handlers, removed patches and its own waits, and which
types its results have."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from quorate import Context, Scheduler, SyncContext, Worker
from quorate.errors import Conflict
from quorate.testing import local_node, run_task, simulated

# -- a cancellation during clean-up ----------------------------------------------------------------


async def unlock(ctx: Context, done: list[str], pause: str) -> None:
    await ctx.run("release", done.append, "release")
    await ctx.sleep("settle", pause)
    await ctx.run("unlock", done.append, "unlock")


async def in_finally(ctx: Context, done: list[str], pause: str) -> None:
    try:
        await ctx.run("reserve", int)
    finally:
        await unlock(ctx, done, pause)


async def in_gather(ctx: Context, done: list[str], pause: str) -> None:
    try:
        await ctx.run("reserve", int)
    finally:
        await asyncio.gather(unlock(ctx, done, pause))


async def in_manager(ctx: Context, done: list[str], pause: str) -> None:
    @asynccontextmanager
    async def locked() -> AsyncIterator[None]:
        yield
        await unlock(ctx, done, pause)

    async with locked():
        await ctx.run("reserve", int)


async def in_handler(ctx: Context, done: list[str], pause: str) -> None:
    with suppress(ValueError):
        try:
            await ctx.with_options(max_retries=0).run("reserve", int, "full")
        except ValueError:
            await unlock(ctx, done, pause)
            raise


async def with_io(ctx: Context, done: list[str], pause: str) -> None:
    try:
        await ctx.run("reserve", int)
    finally:
        await ctx.run("release", done.append, "release")
        await asyncio.sleep(20)
        await ctx.run("unlock", done.append, "unlock")


@pytest.mark.parametrize(
    ("body", "pause"),
    [
        *((body, "2h") for body in (in_finally, in_gather, in_manager, in_handler, None)),
        *((body, "20s") for body in (in_finally, with_io, None)),
    ],
)
async def test_a_cancellation_interrupts_a_running_clean_up_block(body: Any, pause: str) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task()
    async def order(ctx: Context) -> None:
        await body(ctx, done, pause)
        await ctx.run("ship", done.append, "ship")

    @app.task()
    def plain(ctx: SyncContext) -> None:
        try:
            ctx.run("reserve", int)
        finally:
            ctx.run("release", done.append, "release")
            ctx.sleep("settle", pause)
            ctx.run("unlock", done.append, "unlock")
        ctx.run("ship", done.append, "ship")

    async with simulated(app, nodes=1) as world:
        job = await (order if body else plain).submit()
        await world.run("10m" if pause == "2h" else "10s")
        await job.cancel()
        await world.settle("1d")
    assert done == ["release"]
    assert [each.status for each in world.jobs] == ["cancelled"]


@pytest.mark.parametrize("body", [in_finally, in_gather, in_manager, in_handler])
async def test_a_deadline_lets_a_running_clean_up_block_finish(body: Any) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(total_timeout="10m")
    async def order(ctx: Context) -> None:
        await body(ctx, done, "2h")
        await ctx.run("ship", done.append, "ship")

    async with simulated(app, nodes=1) as world:
        await order.submit()
        await world.settle("1d")
    assert done == ["release", "unlock"]
    assert [each.status for each in world.jobs] == ["failed"]


async def test_a_cancellation_does_not_wait_for_a_loop_a_fallback_or_a_task_group() -> None:
    app, done = Scheduler(name="shop"), list[str]()

    async def wait(ctx: Context) -> None:
        try:
            raise KeyError
        except KeyError:
            while not await ctx.event("paid", timeout="1h"):
                done.append("late")

    @asynccontextmanager
    async def group() -> AsyncIterator[asyncio.TaskGroup]:
        async with asyncio.TaskGroup() as tasks:
            yield tasks

    @app.task()
    async def order(ctx: Context) -> None:
        try:
            async with group() as tasks:
                tasks.create_task(wait(ctx))
        finally:
            await ctx.run("release", done.append, "release")

    async with simulated(app, nodes=1) as world:
        job = await order.submit()
        await world.run("10m")
        await job.cancel()
        await world.run("1m")
    assert (done, world.jobs[0].status) == (["release"], "cancelled")


# -- a cancellation without clean-up ---------------------------------------------------------------


@pytest.mark.parametrize("when", ["10s", "10m", "70m"])
@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_function_without_clean_up_ends_when_a_worker_has_resumed_it(
    is_plain: bool, when: str
) -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def remind(ctx: Context) -> None:
        try:
            async with asyncio.Lock(), asyncio.TaskGroup() as tasks:
                with ctx.part("first"):
                    tasks.create_task(ctx.run("step", int))
                    await ctx.sleep("trial", "1h")
        except KeyError, asyncio.InvalidStateError:
            await ctx.run("fallback", int)
        await ctx.sleep("reminder", "9d")

    @app.task()
    def plain(ctx: SyncContext) -> None:
        ctx.sleep("trial", "1h")
        ctx.sleep("reminder", "9d")

    async with simulated(app, nodes=1) as world:
        task = plain if is_plain else remind
        job = await task.submit(key="ann", key_ttl=0)
        await world.run(when)
        await app.client.queues.pause("default")
        await job.cancel()
        await world.run("10s")
        if when != "10s":  # Until then, the function may still be on its worker.
            assert await job.status() != "cancelled"
        await app.client.queues.resume("default")
        await world.run("1m")
        assert await job.status() == "cancelled"


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("where", ["before", "sleep", "io", "undo"])
async def test_clean_up_that_a_function_reaches_later_runs(where: str) -> None:
    done: list[str] = []

    async def guarded(ctx: Context) -> None:
        try:
            await (asyncio.sleep(900) if where == "io" else ctx.sleep("long", "9d"))
        finally:
            await ctx.run("refund", done.append, "refund")

    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task(timeout="1h")
        async def order(ctx: Context) -> None:
            await ctx.run("charge", int)
            await ctx.sleep("nap", "9d" if where == "before" else "4s")
            if where == "undo":
                await ctx.with_options(undo=done.append).run("book", str, "refund")
                await ctx.sleep("long", "9d")
            await guarded(ctx)

        async with Worker(app):
            job = await order.submit()
            await asyncio.sleep(8)
            await job.cancel()
            assert (await job.wait(30)).status == "cancelled"
        await app.close()
    assert done == ([] if where == "before" else ["refund"])


# -- retries, patches and suspension ---------------------------------------------------------------


async def test_a_job_is_not_retried_after_a_step_in_its_handler() -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(max_retries=2, on_error="fail")
    async def order(ctx: Context) -> None:
        try:
            await ctx.run("lock", done.append, "lock")
            if ctx.failures < 2:
                raise ConnectionError
            await ctx.run("ship", done.append, "ship")
        finally:
            await ctx.run("unlock", done.append, "unlock")

    async with simulated(app, nodes=1) as world:
        job = await order.submit()
        await world.settle("1d")
        assert "the step 'unlock' has run" in (await app.client.jobs.logs(job.id))[0].text
        with pytest.raises(Conflict, match="--from"):
            await app.client.jobs.retry(job.id)
    assert done == ["lock", "unlock"]
    assert world.jobs[0].status == "failed"


async def test_a_job_stops_without_its_patch() -> None:
    app, done, has_patch = Scheduler(name="shop"), list[str](), True

    @app.task()
    async def order(ctx: Context) -> None:
        if has_patch:
            await ctx.patched("check")
        await ctx.receive("go", timeout="1d")
        if has_patch:
            await ctx.patched("fee")
            raise ConnectionError
        await ctx.run("fee", done.append, "fee")

    async with simulated(app, nodes=1, workers=1) as world:
        job = await order.submit(retry={"strategy": "fixed", "base_seconds": 60, "jitter": False})
        await job.send("go")
        await world.run("10s")
        has_patch = False
        world.kill_worker()
        await world.run("10m")
    assert done == []


async def test_a_function_that_also_awaits_its_own_event_is_suspended() -> None:
    app, done, callbacks = Scheduler(name="shop"), list[str](), list[Any]()

    @app.task(timeout="1h")
    async def watch(ctx: Context) -> None:
        changed = asyncio.Event()
        callbacks.append(changed.set)
        waits = [asyncio.create_task(each) for each in (changed.wait(), ctx.sleep("end", "9d"))]
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        await ctx.run("react", done.append, "react")

    @app.task(timeout="1h")
    async def collect(ctx: Context) -> None:
        for each in asyncio.as_completed([ctx.sleep("end", "9d")]):
            await each

    async with simulated(app, nodes=1) as world:
        await watch.submit()
        other = await collect.submit()
        await world.run("10m")
        callbacks[0]()
        await world.run("1m")
        assert await other.status() == "pending"
    assert done == []


# -- results ---------------------------------------------------------------------------------------


@dataclass
class Paid:
    amount: int


@dataclass
class Refused:
    amount: int


async def with_union() -> Paid | Refused:
    return Refused(1)


async def with_hidden_parameter(card: OnlyForTypeCheckers = None) -> Refused:  # type: ignore[name-defined]  # noqa: F821
    return Refused(1)


@pytest.mark.parametrize("route", ["step", "options", "hidden", "call", "result"])
async def test_a_result_has_its_annotated_type(route: str) -> None:
    app, got = Scheduler(name="shop"), list[Any]()
    charge = app.task()(with_union)

    @app.task()
    async def order(ctx: Context) -> None:
        if route == "call":
            got.append(await ctx.call("charge", charge))
        else:
            run = ctx.with_options(max_retries=0).run if route == "options" else ctx.run
            got.append(await run("x", with_hidden_parameter if route == "hidden" else with_union))

    if route == "result":
        got.append(await run_task(charge))
    else:
        await run_task(order)
    assert got == [Refused(1)]
