"""A call that a repair makes again keeps its idempotency keys, unless the call was undone."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import Field

from quorate import Context, EndedJob, NonRetryable, Retry, current
from quorate.errors import Conflict, JobFailed
from quorate.testing import free_port
from tests.quorate.durable.shop_releases import Shop, check, open_shop, start


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def calling(address: str, ctx: Context) -> None:
    await ctx.call("charge", "child", address)
    await ctx.run("ship", check, address)


@pytest.mark.parametrize("form", ["task", "step", "nested"])
async def test_a_new_payload_repeats_a_call_with_its_keys(shop: Shop, form: str) -> None:
    keys = []

    async def charge(address: str, ctx: Context) -> None:
        if form == "nested" and address != "inner":
            await ctx.call("inner", "child", "inner")
        elif form == "step":
            await ctx.run("charge", lambda: keys.append(ctx.public_id + current().step_key))
        else:
            keys.append(ctx.public_id)

    app = await start(shop, calling, charge)
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(2)
    await shop.retry(payload="bad")
    await shop.retry(payload="bad")
    assert keys == keys[:1] * 3
    await shop.retry(from_step="charge")
    await shop.retry(payload="home")
    assert await shop.job.status() == "completed"
    await (await app.submit("child", "work")).result(timeout=10)
    assert [*map(keys.index, keys)] == [0, 0, 0, 3, 3, 5]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("form", ["uuid", "factory", "renamed", "patched", "undo", "failure"])
async def test_a_repeated_call_needs_no_option_and_charges_once(
    shop: Shop, form: str, is_nested: bool
) -> None:
    charges = []

    async def child(address: str, ctx: Context, cents: int = 900) -> None:
        await ctx.call("pay", pay, address)

    async def order(address: str, ctx: Context) -> None:
        await ctx.call("pay", "child" if is_nested else pay, address)
        await check(address)

    app = shop.app(order)
    app.task(name="child")(child)

    @app.task()
    async def pay(address: str, ctx: Context, token: UUID = Field(default_factory=uuid4)) -> None:  # noqa: B008
        if form == "factory":
            charges.append((address, token))
            return
        name = "pay" if form == "patched" and await ctx.patched("provider") else "charge"
        await ctx.sleep("basket", 1)
        with suppress(NonRetryable):
            await ctx.run("coupon", check, "bad" if form == "failure" else "")
        if form == "renamed" and not charges:
            ctx.renamed("bill", "charge")
        key = await ctx.uuid()
        caller = ctx.with_options(undo=print) if form == "undo" else ctx
        await caller.run(name, lambda: charges.append((address, f"{key} {ctx.step_key}")))

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad")
    for address in ("bad", "home"):
        await asyncio.sleep(4)
        await shop.retry(payload=address)
    await shop.job.result(timeout=10)
    assert charges == [(address, charges[0][1]) for address in ("bad", "bad", "home")]


@pytest.mark.parametrize("form", ["unused undo", "handled failure"])
async def test_the_tasks_of_a_repeated_call_keep_their_public_ids(shop: Shop, form: str) -> None:
    async def child(address: str, ctx: Context) -> None:
        with suppress(JobFailed):
            await ctx.call("pay", pay)

    app = shop.app(calling)
    app.task(name="child")(child)

    @app.task(max_retries=0)
    async def pay() -> None:
        shop.done.append(current().public_id)
        if form == "handled failure":
            raise TimeoutError

    @pay.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(2)
    await shop.retry(payload="home")
    assert shop.done == shop.done[:1] * 2


@pytest.mark.parametrize("key", ["step_key", "public_id"])
async def test_a_call_that_may_have_refunded_without_a_failure_needs_a_choice(
    shop: Shop, key: str
) -> None:
    async def child(address: str, ctx: Context) -> None:
        await ctx.run("charge", getattr, ctx, key)
        if address == "bad":
            await ctx.run("refund", int)

    shop.job = await (await start(shop, calling, child)).submit("order", "bad")
    await asyncio.sleep(2)
    with pytest.raises(Conflict, match="compensated"):
        await shop.retry(payload="home")


@pytest.mark.parametrize("end", ["cancelled", "purged"])
async def test_the_new_job_of_an_unanswered_call_keeps_its_random_key(shop: Shop, end: str) -> None:
    async def charge(key: UUID) -> None:
        shop.done.append(key)
        if len(shop.done) <= 2:
            raise TimeoutError

    app = shop.app(calling)

    @app.task(name="child", max_retries=1, retry=Retry(strategy="fixed", base_seconds=10))
    async def child(address: str, ctx: Context) -> None:
        await ctx.with_options(undo=print).run("charge", charge, await ctx.uuid())

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "home")
    await asyncio.sleep(1)
    (job,) = (await shop.jobs.list(name="child")).items
    if end == "cancelled":
        await shop.jobs.cancel(job.id)
    await asyncio.sleep(30)
    if end == "purged":
        await shop.site.client.dlq.purge([job.id])
    await shop.retry(failed_steps="repeat")
    await shop.job.result(timeout=10)
    assert shop.done == shop.done[:1] * 3


@pytest.mark.parametrize("completes", [False, True])
async def test_a_restored_caller_leaves_one_charge_of_a_task_with_an_undo(
    shop: Shop, completes: bool
) -> None:
    keys = set()

    async def order(ctx: Context) -> None:
        await ctx.call("charge", pay)

    app = shop.app(order)

    @app.task()
    async def pay() -> None:
        keys.add(current().public_id)
        try:
            await asyncio.sleep(5)
        except asyncio.CancelledError:
            await asyncio.sleep(2)
            if not completes:
                raise

    @pay.undo(finish_calls=False)
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(2)
    client = shop.site.client
    body = {"ids": [shop.job.id], "clean_up": False}
    answer = await client.transport.json("POST", "/v1/jobs/cancel", body)
    if not (await client.undo.run(answer["undo"], confirm="yes")).undone:
        await asyncio.sleep(5)
        await client.undo.run(answer["undo"], confirm="yes")
    await shop.job.result(timeout=20)
    assert (len(keys), shop.done) == ((2, ["refund"]) if completes else (1, []))


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_several_calls_keep_their_keys_through_restarts(
    tmp_path: Path, is_encrypted: bool
) -> None:
    keys = []

    async def order(address: str, ctx: Context) -> None:
        for number in range(2):
            await ctx.sleep(("pause", number), 0.3)
            await ctx.call(("charge", number), "child")
        await asyncio.gather(ctx.call("tax", "child"), ctx.call("fee", "child"))
        await ctx.run("ship", check, address)

    async def charge() -> None:
        keys.append(current().public_id)

    node: dict[str, Any] = {"data": tmp_path / "node", "listen": f"127.0.0.1:{free_port()}"}
    key_file = tmp_path / "keys"
    key_file.write_text(f"default={'ab' * 32}\n")
    key_file.chmod(0o600)
    node["encryption_key_file"] = key_file
    async with open_shop(**node) as shop:
        if is_encrypted:
            await shop.site.client.access.encrypt("default")
        job = await (await start(shop, order, charge)).submit("order", "bad")
        await asyncio.sleep(5)
    async with open_shop(**node) as shop:
        shop.job = (await start(shop, order, charge)).handle(job.id)
        await shop.retry(payload="home")
        await shop.job.result(timeout=20)
        assert await shop.jobs.steps(job.id)
    assert [*map(keys.count, keys)] == [2] * 8


async def test_the_public_id_leads_to_the_repeated_call(shop: Shop) -> None:
    public_ids = {}

    async def charge(address: str, ctx: Context) -> None:
        public_ids[ctx.job_id] = ctx.public_id
        await shop.wait()

    app = await start(shop, calling, charge)
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(2)
    (public_id,) = public_ids.values()
    await app.handle(public_id=public_id).send()
    await asyncio.sleep(2)
    await shop.retry(payload="home")
    assert await shop.jobs.public_id([*public_ids][1]) == public_id
    await app.handle(public_id=public_id).send()
    await shop.job.result(timeout=10)


@pytest.mark.parametrize("change", ["patch", "rename", "payload"])
async def test_a_call_to_repeat_counts_as_saved_work(change: str) -> None:
    keys = []

    async def pay() -> None:
        keys.append(current().public_id)

    async def order(name: str, ctx: Context) -> None:
        await shop.step("quote")
        if keys and (change == "rename" or (change == "patch" and await ctx.patched("provider"))):
            name = "pay"
        await ctx.call(name, "child")
        await ctx.run("ship", check, "bad")

    async with open_shop() as shop:
        shop.job = await (await start(shop, order, pay)).submit("order", "charge")
        await asyncio.sleep(2)
        await shop.retry(payload="pay" if change == "payload" else "charge")
        assert keys == keys[:1] * (2 if change == "patch" else 1)
        assert ("has stopped" in await shop.why()) is (change != "patch")


async def test_the_interrupted_call_of_a_restored_caller_keeps_its_public_id(shop: Shop) -> None:
    keys = []

    async def charge(address: str) -> None:
        keys.append(current().public_id)
        await asyncio.sleep(5)

    shop.job = await (await start(shop, calling, charge)).submit("order", "home")
    client = shop.site.client
    for _ in range(2):
        await asyncio.sleep(2)
        body = {"ids": [shop.job.id], "clean_up": False}
        answer = await client.transport.json("POST", "/v1/jobs/cancel", body)
        await asyncio.sleep(1)
        assert (await client.undo.run(answer["undo"], confirm="yes")).undone == 1
    await shop.job.result(timeout=20)
    assert keys == keys[:1] * 3


def release_of_shop(shop: Shop, release: str) -> Any:
    async def order(ctx: Context) -> None:
        await shop.step("quote")
        name = "other" if release == "2" else "charge"
        if release in "34":
            ctx.renamed("charge", "charge v3")
            name = "payment" if await ctx.patched("payment") or release == "4" else "charge v3"
        await ctx.call(name, pay)
        await ctx.run("ship", check, "bad")

    app = shop.app(order)

    @app.task(name="pay", queue="pay", max_retries=0)
    async def pay() -> None:
        shop.done.append(current().public_id)
        await asyncio.sleep(3)
        if len(shop.done) == 2:
            raise TimeoutError

    @pay.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    return app


@pytest.mark.parametrize("history", ["13 41 213", "13 13 13"])
async def test_a_call_that_fails_after_its_rename_stays_one_call(history: str) -> None:
    """Each digit is a release that takes over the caller, and each space is a retry."""
    async with open_shop() as shop:
        await shop.site.start(release_of_shop(shop, "1"), release="1", queues=["pay"])
        for number, releases in enumerate(history.split()):
            if number:
                await shop.retry(failed_steps="keep" if number == 1 else "refuse")
            worker = None
            for release in releases:
                if worker is not None:
                    await shop.site.stop(worker)
                app = release_of_shop(shop, release)
                worker = await shop.site.start(app, release=release, queues=["default"])
                if not shop.done:
                    shop.job = await app.submit("order")
                await asyncio.sleep(0.5)
            await asyncio.sleep(30)
            await shop.site.stop(worker)
            assert len({*shop.done} - {"quote", "refund"}) == max(number, 1)
            assert shop.done.count("refund") == number
