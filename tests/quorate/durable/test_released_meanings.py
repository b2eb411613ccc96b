"""A function of `Scheduler()` does what it did in release 0.2.0, and a strict one what it did in
release 0.3.0."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from quorate import Context, Scheduler, SyncContext, Worker
from quorate.errors import Conflict
from quorate.testing import local_node, run_task, simulated

both = pytest.mark.parametrize("strict", [False, True])


@pytest.fixture(autouse=True)
def _forget_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.clients.one_time_warnings._warned", set())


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


@pytest.mark.slow
@both
@pytest.mark.parametrize(
    ("body", "pause"),
    [
        *((body, "2h") for body in (in_finally, in_gather, in_manager, in_handler, None)),
        *((body, "20s") for body in (in_finally, with_io, None)),
    ],
)
async def test_a_running_clean_up_block_is_interrupted_only_if_strict(
    body: Any, pause: str, strict: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, done = Scheduler(strict=strict), list[str]()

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
    assert done == (["release"] if strict else ["release", "unlock"])
    assert [each.status for each in world.jobs] == ["cancelled"]
    assert caplog.text.count("ctx.uninterrupted()") == (not strict)


async def test_a_cancellation_does_not_wait_for_a_loop_a_fallback_or_a_task_group() -> None:
    app, done = Scheduler(), list[str]()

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


@pytest.mark.matrix(1)
@both
@pytest.mark.parametrize("when", ["10s", "10m", "70m", "3610s"])
@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_function_without_clean_up_ends_at_once_unless_strict(
    is_plain: bool, when: str, strict: bool
) -> None:
    app = Scheduler(strict=strict)

    @app.task()
    async def remind(ctx: Context) -> None:
        try:
            async with asyncio.Lock(), asyncio.TaskGroup() as tasks:
                with ctx.part("first"):
                    tasks.create_task(ctx.run("step", int))
                    await ctx.sleep("trial", "1h")
        except (KeyError, asyncio.InvalidStateError):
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
        assert ((await job.cancel()).status == "cancelled") == (not strict)
        assert strict or (await task.submit(key="ann")).id != job.id


@pytest.mark.slow
@pytest.mark.parametrize("level", [12, 13, 14])
@pytest.mark.parametrize("where", ["before", "sleep", "io", "undo"])
async def test_clean_up_that_a_function_reaches_later_runs(where: str, level: int) -> None:
    done: list[str] = []

    async def guarded(ctx: Context) -> None:
        try:
            await (asyncio.sleep(900) if where == "io" else ctx.sleep("long", "9d"))
        finally:
            await ctx.run("refund", done.append, "refund")

    async with local_node(feature_level_max=level) as url:
        app = Scheduler(url)

        @app.task(timeout="1h")
        async def order(ctx: Context) -> None:
            await ctx.run("charge", int)
            await ctx.sleep("nap", "9d" if where == "before" else "80s")
            if where == "undo":
                await ctx.with_options(undo=done.append).run("book", str, "refund")
                await ctx.sleep("long", "9d")
            await guarded(ctx)

        async with Worker(app):
            job = await order.submit()
            await asyncio.sleep(170)
            assert ((await job.cancel()).status == "cancelled") == (where == "before")
            assert (await job.wait(30)).status == "cancelled"
        await app.close()
    assert done == ([] if where == "before" else ["refund"])


# -- retries, patches and suspension ---------------------------------------------------------------


@both
async def test_a_job_is_retried_after_a_step_in_its_handler_unless_strict(
    strict: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, done = Scheduler(strict=strict), list[str]()

    @app.task(max_retries=2)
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
        if strict:
            with pytest.raises(Conflict, match="--from"):
                await app.client.jobs.retry(job.id)
    assert done == ["lock", "unlock", *["ship"] * (not strict)]
    assert world.jobs[0].status == ("failed" if strict else "completed")
    assert caplog.text.count("The job is retried, although") == (not strict)


@pytest.mark.matrix(1)
@both
async def test_a_job_continues_without_its_patch_unless_strict(
    strict: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, done, has_patch = Scheduler(strict=strict), list[str](), True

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
    assert done == ([] if strict else ["fee"])
    assert caplog.text.count("Keep the ctx.patched() call") == (not strict)


@both
async def test_a_callback_reaches_the_functions_own_event_unless_strict(
    strict: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, done, callbacks = Scheduler(strict=strict), list[str](), list[Any]()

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
    assert done == ([] if strict else ["react"])
    assert caplog.text.count("stays on its worker") == (not strict)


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


@both
@pytest.mark.parametrize("route", ["step", "options", "hidden", "call", "result"])
async def test_a_result_that_was_plain_json_is_typed_only_if_strict(
    route: str, strict: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, got = Scheduler(strict=strict), list[Any]()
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
    assert got == [Refused(1) if strict else {"amount": 1}]
    assert caplog.text.count("Its return annotation is ignored") == (not strict)
