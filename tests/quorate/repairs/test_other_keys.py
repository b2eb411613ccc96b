"""No repair silently misuses an idempotency key that is a job's public id or a random value."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Context, EndedJob, Retry, current
from quorate.errors import Conflict
from tests.quorate.durable.shop_releases import Shop, check, open_shop, start


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def calling(address: str, ctx: Context) -> None:
    await ctx.call("charge", "child", address)
    await ctx.run("ship", check, address)


@pytest.mark.parametrize(
    "options",
    [{}, {"payload": "work"}, {"payload": "work", "keep_steps": True}, {"from_step": "charge"}],
)
async def test_a_failed_call_of_a_task_keeps_its_public_id(
    shop: Shop, options: dict[str, Any]
) -> None:
    keys = []

    async def charge(address: str) -> None:
        keys.append(current().public_id)
        shop.done.append(address)
        if len(keys) == 1:
            raise TimeoutError

    shop.job = await (await start(shop, calling, charge)).submit("order", "home")
    await asyncio.sleep(2)
    await shop.retry(**options)
    assert await shop.job.status() == "completed"
    assert shop.done == ["home", options.get("payload", "home")]
    assert len({*keys}) == (2 if "from_step" in options else 1)


def with_random_key(shop: Shop, *, has_undo: bool) -> Any:
    async def order(address: str, ctx: Context) -> None:
        await shop.step("reserve", undo="release")
        key = await ctx.uuid("key")
        caller = ctx.with_options(undo=lambda _: shop.effect("refund")) if has_undo else ctx
        await caller.run("charge", shop.keys.setdefault("charge", []).append, str(key))
        await ctx.run("ship", check, address)

    return order


@pytest.mark.parametrize(
    ("choice", "count"),
    [
        ({"from_step": "key"}, 2),
        ({"failed_steps": "force"}, 2),
        ({"failed_steps": "force", "keep_steps": True}, 1),
    ],
)
async def test_an_undone_step_does_not_reuse_a_random_key(
    shop: Shop, choice: dict[str, Any], count: int
) -> None:
    await shop.begin(with_random_key(shop, has_undo=True), payload="bad")
    for options in (
        {},
        {"failed_steps": "repeat"},
        {"failed_steps": "keep"},
        {"from_step": "charge"},
        {"from_step": "ship"},
        {"payload": "home"},
        {"payload": "home", "keep_steps": True, "failed_steps": "repeat"},
    ):
        with pytest.raises(Conflict, match="--from key"):
            await shop.retry(**options)
    with pytest.raises(Conflict, match="--from key"):
        await shop.jobs.clone(shop.job.id, from_step="charge")
    await shop.retry(payload="home", **choice)
    assert (await shop.job.status(), len({*shop.keys["charge"]})) == ("completed", count)


async def test_a_new_payload_keeps_a_random_key_that_follows_a_wait(shop: Shop) -> None:
    async def order(address: str, ctx: Context) -> None:
        await ctx.sleep("basket", 1)
        await ctx.run("charge", shop.done.append, await ctx.uuid())
        await ctx.now()
        await ctx.run("ship", check, address)

    await shop.begin(order, payload="bad")
    await shop.retry(payload="home")
    await shop.job.result(timeout=10)
    assert shop.done == shop.done[:1] * 2


async def test_a_random_value_is_no_obstacle_to_a_step_with_its_own_key(shop: Shop) -> None:
    async def order(address: str, ctx: Context) -> None:
        await ctx.uuid("reference")
        await shop.step("charge", undo="refund")
        await ctx.run("ship", check, address)

    await shop.begin(order, payload="bad")
    await shop.retry(failed_steps="repeat")
    await shop.retry(payload="home")
    assert (await shop.job.status(), len({*shop.keys["charge"]})) == ("completed", 3)


async def test_a_new_payload_leaves_one_charge_with_a_random_key(shop: Shop) -> None:
    await shop.begin(with_random_key(shop, has_undo=False), payload="bad")
    await shop.retry(payload="home")
    await shop.job.result(timeout=10)
    assert len({*shop.keys["charge"]}) - shop.done.count("refund") == 1


async def test_a_cancellation_waits_for_the_retry_of_a_step_with_a_random_key(shop: Shop) -> None:
    async def charge(key: object) -> None:
        shop.done.append("charge")
        if len(shop.done) == 1:
            raise TimeoutError

    async def order(ctx: Context) -> None:
        key = await ctx.uuid()
        await ctx.with_options(undo=lambda _: shop.effect("refund")).run("charge", charge, key)

    shop.options = {"max_retries": 1, "retry": Retry(strategy="fixed", base_seconds=10)}
    await shop.begin(order)
    await shop.job.cancel()
    await asyncio.sleep(30)
    assert shop.done == ["charge", "charge", "refund"]


@pytest.mark.parametrize("change", ["patch", "rename", "payload"])
async def test_a_failed_call_counts_as_saved_work(change: str) -> None:
    keys = []

    async def pay() -> None:
        keys.append(current().public_id)
        if len(keys) == 1:
            raise TimeoutError

    async def order(name: str, ctx: Context) -> None:
        await shop.step("quote")
        if keys and (change == "rename" or (change == "patch" and await ctx.patched("provider"))):
            name = "pay"
        await ctx.call(name, "child")

    async with open_shop() as shop:
        shop.job = await (await start(shop, order, pay)).submit("order", "charge")
        await asyncio.sleep(2)
        await shop.retry(payload="pay" if change == "payload" else None)
        assert len({*keys}) == 1
        assert (await shop.job.status() == "completed") is (change == "patch")
        assert ("has stopped" in await shop.why()) is (change != "patch")


async def test_the_clone_of_a_cancelled_job_repeats_its_undone_call(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await ctx.call("charge", charge)
        await shop.step("ship")
        await shop.wait()

    app = shop.app(order)

    @app.task()
    async def charge() -> None:
        shop.done.append("charge")

    @charge.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    await shop.site.start(app, release="1")
    job = await app.submit("order")
    await asyncio.sleep(2)
    await job.cancel()
    await asyncio.sleep(2)
    await shop.jobs.clone(job.id, from_step="ship", confirm="yes")
    await asyncio.sleep(2)
    assert shop.done == ["charge", "ship", "refund", "charge", "ship"]


async def test_an_undo_that_was_added_later_spends_a_random_key(shop: Shop) -> None:
    await shop.begin(with_random_key(shop, has_undo=False), payload="bad")
    await shop.deploy(with_random_key(shop, has_undo=True))
    await shop.retry(failed_steps="repeat")
    assert "refund" in shop.done
    with pytest.raises(Conflict, match="--from key"):
        await shop.retry(payload="home", failed_steps="repeat")
    await shop.retry(payload="home", from_step="key")
    assert (await shop.job.status(), len({*shop.keys["charge"]})) == ("completed", 2)


async def test_a_continued_task_has_the_options_of_its_new_call(shop: Shop) -> None:
    async def order(address: str, ctx: Context) -> None:
        task = load.with_options(
            delay=5,
            total_timeout=20,
            metadata={"address": address},
            on_failure=complain.job(address),
        )
        await ctx.call("load", task, address)

    app = shop.app(order)

    @app.task(max_retries=0)
    async def load(address: str, ctx: Context) -> None:
        shop.done.append(ctx.last_checkpoint)
        ctx.checkpoint(address)
        await asyncio.sleep(100)

    @app.task()
    async def complain(address: str, job: EndedJob) -> None:
        shop.done.append(address)

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "work")
    await asyncio.sleep(30)
    await shop.retry(payload="home", failed_steps="force")
    assert shop.done == [None, "work"]
    await asyncio.sleep(30)
    assert shop.done == [None, "work", None, "home"]
    (job,) = (await shop.jobs.list(name="load")).items
    assert job.metadata == {"address": "home"}


async def test_a_continued_task_waits_for_its_new_dependency(shop: Shop) -> None:
    dependencies: list[str] = []

    async def order(address: str, ctx: Context) -> None:
        await ctx.call("ship", "child", address, depends_on=dependencies)

    app = await start(shop, order, check)
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(2)
    dependencies.append((await app.submit("child", "work", delay=10)).id)
    await shop.retry(payload="home")
    assert await shop.job.status() != "completed"
    await shop.job.result(timeout=20)
