"""Follow-up jobs, unique keys and failing siblings leave no order unpaid or unrefunded."""

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any

import pytest

from cluster.services.repairs.refusals import KEPT_RANDOM_VALUE, MESSAGES
from quorate import Context, EndedJob, NonRetryable, current
from quorate.cli.command_line import build_parser
from quorate.errors import Conflict
from tests.quorate.durable.shop_releases import Shop, check, open_shop, start


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


@pytest.mark.parametrize("owner", ["function", "call"])
@pytest.mark.parametrize(("choice", "charges"), [("repeat", 2), ("force", 1), ("refuse", 0)])
async def test_an_on_failure_job_may_have_refunded(
    shop: Shop, owner: str, choice: str, charges: int
) -> None:
    async def order(address: str, ctx: Context) -> None:
        await (shop.step("charge") if charges else ctx.run("quote", check, address))
        await ctx.call("ship", ship.with_options(**options.get("call", {})), address)

    app = shop.app(order)
    ship = app.task(name="ship")(check)

    @app.task()
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    options: dict[str, Any] = {owner: {"on_failure": refund.job()}}
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad", **options.get("function", {}))
    await asyncio.sleep(2)
    for keep_steps in (False, True) if charges else ():
        with pytest.raises(Conflict, match="on_failure"):
            await shop.retry(payload="home", keep_steps=keep_steps)
    body = {"payload": "home", "failed_steps": choice, "confirm": "yes"}
    answer = await shop.site.client.transport.json("POST", f"/v1/jobs/{shop.job.id}/retry", body)
    assert ("new idempotency keys" in str(answer.get("warnings"))) == (charges == 2)
    await asyncio.sleep(5)
    assert (await shop.job.status(), len({*shop.keys.get("charge", ())})) == ("completed", charges)


@pytest.mark.parametrize(
    ("times_out", "options", "charges"),
    [
        (False, {}, 2),
        (False, {"payload": "home"}, 2),
        (False, {"from_step": "charge"}, 2),
        (True, {"payload": "home"}, 1),
        (True, {"from_step": "charge"}, 2),
    ],
)
async def test_an_undone_or_replaced_call_frees_its_unique_key(
    shop: Shop, times_out: bool, options: dict[str, Any], charges: int
) -> None:
    async def order(address: str, ctx: Context) -> None:
        await ctx.call("charge", charge.with_options(key="pay", key_ttl="1d"), address)
        await ctx.run("ship", check, "bad" if len(shop.done) == 1 else "home")

    app = shop.app(order)

    @app.task(max_retries=0)
    async def charge(address: str) -> None:
        shop.done.append(current().public_id)
        if times_out and len(shop.done) == 1:
            raise TimeoutError

    @charge.undo
    async def refund(job: EndedJob) -> None:
        pass

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(2)
    await shop.retry(**options)
    assert (await shop.job.status(), len({*shop.done})) == ("completed", charges)


@pytest.mark.parametrize("form", ["gather", "group", "timeout"])
@pytest.mark.parametrize(("seconds", "timeouts"), [(0, 3), (1, 3), (0, 99)])
async def test_a_step_that_was_cut_off_between_tries_finishes_before_the_undos(
    shop: Shop, form: str, seconds: int, timeouts: int
) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(seconds)
        if len(shop.keys["charge"]) <= timeouts:
            raise TimeoutError

    async def stock() -> None:
        await asyncio.sleep(0.1)
        raise NonRetryable("sold out")

    async def order(ctx: Context) -> None:
        await shop.step("reserve", undo="release")
        paying = ctx.with_options(undo=lambda _: shop.effect("refund"), max_retries=4)
        if form == "gather":
            await asyncio.gather(paying.run("charge", charge), ctx.run("stock", stock))
        elif form == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(paying.run("charge", charge))
                group.create_task(ctx.run("stock", stock))
        else:
            async with asyncio.timeout(0.1):
                await paying.run("charge", charge)

    await shop.begin(order)
    await asyncio.sleep(90)
    assert (await shop.job.status(), len({*shop.keys["charge"]})) == ("failed", 1)
    assert shop.done[-2:] == ["refund" if timeouts == 3 else "charge", "release"]
    error = (await shop.jobs.get(shop.job.id)).error_message
    for text in (error, str(await shop.jobs.logs(shop.job.id))):
        assert ("was not undone" in text) == (timeouts == 99)


async def start_paying(shop: Shop, *, timeouts: int) -> Any:
    async def order(address: str, ctx: Context) -> None:
        await ctx.run("invoice", shop.keys.setdefault("id", []).append, str(await ctx.uuid()))
        await ctx.call("pay", pay)
        await ctx.run("ship", check, address)

    async def charge() -> None:
        await shop.effect("charge")
        if len(shop.done) <= timeouts:
            raise TimeoutError

    app = shop.app(order)

    @app.task(max_retries=0)
    async def pay(ctx: Context) -> None:
        await ctx.run("charge", charge)

    @pay.undo
    async def refund(job: EndedJob) -> None:
        shop.done.append("refund")

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(2)
    return app


@pytest.mark.parametrize("options", [{}, {"from_step": "pay"}, {"payload": "home"}])
async def test_a_random_value_is_no_obstacle_to_a_call_with_its_own_keys(
    shop: Shop, options: dict[str, Any]
) -> None:
    await start_paying(shop, timeouts=0)
    await shop.retry(**options)
    assert (len({*shop.keys["charge"]}), len({*shop.keys["id"]})) == (2, 1)


async def test_a_failed_call_keeps_its_undo_if_its_retried_caller_is_cancelled(shop: Shop) -> None:
    app = await start_paying(shop, timeouts=1)
    await shop.stop()
    await shop.retry()
    await shop.job.cancel()
    await shop.site.start(app, release="1")
    await asyncio.sleep(5)
    (call,) = (await shop.jobs.list(name="pay")).items
    await shop.jobs.retry(call.id)
    await asyncio.sleep(5)
    assert (shop.done[-1], len({*shop.keys["charge"]})) == ("refund", 1)


@pytest.mark.parametrize("keep_steps", [False, True])
async def test_a_new_payload_cannot_skip_a_try_with_a_key(shop: Shop, keep_steps: bool) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        raise TimeoutError

    async def order(address: str, ctx: Context) -> None:
        await ctx.run(("charge", address), charge)

    await shop.begin(order, payload="bad")
    await shop.retry(payload="home", keep_steps=keep_steps)
    assert shop.done == ["charge"]
    assert "--accept-changes" in await shop.why()
    assert "--accept-changes" in (await shop.jobs.get(shop.job.id)).error_message


async def test_a_caller_is_not_restored_if_its_cancelled_call_has_charged(shop: Shop) -> None:
    async def child(ctx: Context) -> None:
        await shop.step("charge")
        await shop.wait()

    async def order(ctx: Context) -> None:
        await ctx.call("pay", "child")

    job = await (await start(shop, order, child)).submit("order")
    await asyncio.sleep(2)
    send = shop.site.client.transport.json
    answer = await send("POST", "/v1/jobs/cancel", {"ids": [job.id], "clean_up": False})
    await asyncio.sleep(2)
    await send("POST", f"/v1/undo/{answer['undo']}", {})
    await asyncio.sleep(2)
    assert (await job.status(), shop.done) == ("cancelled", ["charge"])


@pytest.mark.parametrize("is_call", [False, True])
@pytest.mark.parametrize(("choice", "new_keys"), [("repeat", 1), ("keep", 1), ("force", 0)])
async def test_an_on_failure_job_may_have_refunded_a_try_that_timed_out(
    shop: Shop, choice: Any, new_keys: int, is_call: bool
) -> None:
    async def charge(address: str) -> None:
        await shop.effect("charge")
        if address == "bad":
            raise TimeoutError

    async def pay(address: str, ctx: Context) -> None:
        await ctx.run("charge", charge, address)

    async def order(address: str, ctx: Context) -> None:
        await (ctx.call("pay", "pay", address) if is_call else pay(address, ctx))

    app = shop.app(order)
    app.task(name="pay", max_retries=0)(pay)

    @app.task()
    async def refund(job: EndedJob) -> None:
        pass

    await shop.site.start(app, release="1")
    shop.job = await app.submit("order", "bad", on_failure=refund.job())
    await asyncio.sleep(2)
    for keep_steps in (False, True):
        with pytest.raises(Conflict, match=r"on_failure.*force.*old keys.*repeat.*charge again"):
            await shop.retry(payload="home", keep_steps=keep_steps)
    body = {"ids": [shop.job.id], "payload": "home", "failed_steps": choice, "confirm": "yes"}
    answer = await shop.site.client.transport.json("POST", "/v1/dlq/replay", body)
    await asyncio.sleep(2)
    assert answer.get("new_keys", 0) == new_keys
    assert (await shop.job.status(), len({*shop.keys["charge"]})) == ("completed", 1 + new_keys)


def test_every_command_that_a_refusal_names_exists() -> None:
    text = " ".join([*MESSAGES.values(), KEPT_RANDOM_VALUE])
    commands = re.findall(r"`quorate (.*?)`", re.sub(r"\{\w+\}", "1", text))
    parser = build_parser()
    assert commands
    assert [each for each in commands if parser.parse_known_args(each.split())[1]] == []


async def test_a_retry_refunds_an_order_that_was_cancelled_during_an_outage(shop: Shop) -> None:
    is_down = True
    keys = set()

    async def charge() -> str:
        keys.add(current().step_key)
        if is_down:
            raise TimeoutError
        return "refund"

    async def reserve() -> str:
        shop.done.append("reserve")
        return "release"

    async def undo(effect: str) -> None:
        shop.done.append(effect)

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=undo).run("reserve", reserve)
        await ctx.with_options(undo=undo, max_retries=3).run("charge", charge)
        await shop.step("ship")

    await shop.begin(order)
    await shop.job.cancel()
    await shop.site.until_all_jobs_end()
    assert (await shop.job.status(), shop.done) == ("failed", ["reserve", "release"])
    is_down = False
    for options in {"from_step": "reserve"}, {"payload": {}}:
        with pytest.raises(Conflict, match="drop the cancellation"):
            await shop.retry(**options)
    await shop.retry(failed_steps="repeat")
    await asyncio.sleep(5)
    assert (await shop.job.status(), shop.done) == ("cancelled", ["reserve", "release", "refund"])
    assert len(keys) == 1
