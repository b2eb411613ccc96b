"""Stored work that has failed, or is about to, does not stop a deploy of the same code."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Conflict, Context, NonRetryable, Scheduler
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as shop:
        yield shop


async def succeed(*_: Any) -> int:
    return 1


async def fail(*_: Any) -> int:
    raise ConnectionError("the bank is down")


async def hang() -> int:
    await asyncio.sleep(3600)
    return 1


async def declined(ctx: Context) -> None:
    raise NonRetryable("declined")


async def failed_step(ctx: Context) -> None:
    await ctx.with_options(max_retries=0).run("charge", fail)


async def step_in_backoff(ctx: Context) -> None:
    await ctx.with_options(max_retries=1000).run("charge", fail)


async def failed_handler(ctx: Context) -> None:
    try:
        await failed_step(ctx)
    except ConnectionError:
        await ctx.with_options(max_retries=0).run("refund", fail)
        raise


async def completed_handler(ctx: Context) -> None:
    try:
        await failed_step(ctx)
    except ConnectionError:
        await ctx.run("refund", succeed)
        raise


async def failed_undo(ctx: Context) -> None:
    await ctx.with_options(undo=fail, undo_retries=0).run("pack", succeed)
    await declined(ctx)


async def undo_in_backoff(ctx: Context) -> None:
    await ctx.with_options(undo=fail, undo_retries=1000).run("pack", succeed)
    await declined(ctx)


async def failed_call(ctx: Context) -> None:
    await ctx.call("bill", "bill")


async def expired_wait(ctx: Context) -> None:
    async with asyncio.timeout(5):
        await ctx.event("delivered", timeout="1d")


async def timed_out_step(ctx: Context) -> None:
    async with asyncio.timeout(1):
        await ctx.run("charge", hang)


async def parallel_steps(ctx: Context) -> None:
    await asyncio.gather(failed_step(ctx), ctx.run("pack", succeed), ctx.sleep("nap", "1d"))


async def task_group(ctx: Context) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.with_options(undo=succeed).run("pack", succeed))
        group.create_task(failed_step(ctx))


async def bug(ctx: Context) -> None:
    raise KeyError("currency")


def saga(shop: Shop, ending: Any, undo: Any = succeed) -> Scheduler:
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=undo).run("reserve", succeed)
        await ctx.receive("paid", timeout="1d")
        await ending(ctx)

    app = shop.app(order)

    @app.task(max_retries=0)
    async def bill() -> None:
        await fail()

    return app


async def begin(shop: Shop, app: Scheduler) -> None:
    await deploy(app, shop.site.client, release="1")
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(2)


async def findings(shop: Shop, app: Scheduler) -> list[tuple[str, str]]:
    plan = await plan_deploy(app, shop.site.client, release="2")
    return [(each.severity, each.text) for each in plan.findings]


async def roll_out(shop: Shop, app: Scheduler) -> None:
    await deploy(app, shop.site.client, release="2", canary=True)
    await shop.stop()
    await shop.site.start(app, release="2")
    await shop.site.client.apps.promote("shop", "2", timeout=0)


ENDINGS = [
    declined,
    failed_step,
    step_in_backoff,
    failed_handler,
    completed_handler,
    failed_undo,
    undo_in_backoff,
    failed_call,
    expired_wait,
    timed_out_step,
    parallel_steps,
    task_group,
]


@pytest.mark.parametrize("undo", [succeed, None])
@pytest.mark.parametrize("ending", ENDINGS)
async def test_a_failing_function_gives_no_finding(shop: Shop, ending: Any, undo: Any) -> None:
    app = saga(shop, ending, undo)
    await begin(shop, app)
    await shop.stop()
    await shop.send()
    found = {"before it resumes": await findings(shop, app)}
    await shop.site.start(app, release="1")
    await asyncio.sleep(10)
    found["after its failure"] = await findings(shop, app)
    if await shop.job.status() == "failed":
        await shop.stop()
        await shop.retry(failed_steps="refuse" if ending is failed_undo else "repeat")
        found["before its retry"] = await findings(shop, app)
        await shop.site.start(app, release="1")
        await asyncio.sleep(10)
        found["after its retry"] = await findings(shop, app)
    assert {moment: each for moment, each in found.items() if each} == {}
    await roll_out(shop, app)


@pytest.mark.parametrize("undo", [succeed, None])
@pytest.mark.parametrize("on_error", ["stop", "fail"])
async def test_an_expired_wait_gives_no_finding(shop: Shop, on_error: str, undo: Any) -> None:
    shop.options["on_error"] = on_error
    app = saga(shop, expired_wait, undo)
    await begin(shop, app)
    await shop.send()
    await shop.stop()
    await asyncio.sleep(5)
    assert await shop.job.status() == "pending"
    assert await findings(shop, app) == []


async def test_a_stopped_function_is_only_listed(shop: Shop) -> None:
    app = saga(shop, bug)
    await begin(shop, app)
    await shop.send()
    assert [severity for severity, _ in await findings(shop, app)] == ["info"]
    await roll_out(shop, app)


async def test_a_failed_workflow_run_gives_no_finding(shop: Shop) -> None:
    app = saga(shop, declined)
    flow = app.workflow("billing")

    @flow.task(max_retries=0)
    async def collect() -> None:
        await fail()

    await begin(shop, app)
    await flow.submit()
    await asyncio.sleep(10)
    assert len((await shop.site.client.dlq.list()).items) == 1
    assert await findings(shop, app) == []
    await roll_out(shop, app)


@pytest.mark.parametrize("on_error", ["stop", "fail"])
async def test_a_new_bug_after_the_saved_work_stops_a_deploy(shop: Shop, on_error: str) -> None:
    shop.options["on_error"] = on_error
    await begin(shop, saga(shop, declined))
    await shop.stop()
    await shop.send()
    with pytest.raises(Conflict, match="function:order"):
        await deploy(saga(shop, bug), shop.site.client, release="2")


async def test_a_deliberate_failure_before_saved_work_stops_a_deploy(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=succeed).run("reserve", succeed)
        await declined(ctx)

    await begin(shop, saga(shop, declined))
    with pytest.raises(Conflict, match="function:order"):
        await deploy(shop.app(order), shop.site.client, release="2", accept=["callers:bill"])


@pytest.mark.parametrize("is_slow", [False, True])
async def test_an_unchecked_dead_letter_is_only_listed(shop: Shop, is_slow: bool) -> None:
    async def order(ctx: Context) -> None:
        if is_slow:
            await hang()
        ctx.added("check")
        await ctx.run("check", succeed)
        await ctx.run("reserve", succeed)
        await ctx.receive("paid", timeout="1d")

    await begin(shop, saga(shop, declined, None))
    await shop.send()
    changed = shop.app(order)
    changed.task(name="bill", max_retries=0)(saga(shop, declined).tasks["bill"].function)
    plan = await plan_deploy(changed, shop.site.client, release="2")
    assert [each.kind for each in plan.already_unfit] == ["dead_letter"]
    await roll_out(shop, changed)
