"""A retry with another payload keeps its keys, and needs a choice after a possible refund."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

from quorate import BeginAgain, Context, NonRetryable
from quorate.errors import Conflict
from tests.quorate.durable.shop_releases import Shop, check, open_shop, start


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


def refunding(shop: Shop, form: str) -> Any:
    async def ship(address: str) -> None:
        await check(address)
        await shop.effect("ship")

    async def order(address: str, ctx: Context) -> None:
        if form == "uuid":
            await ctx.run("charge", str, await ctx.uuid())
        elif form == "charge in a call":
            await ctx.call("charge", "child", "charge")
        else:
            await shop.step("charge")
        await ctx.sleep("settle", 1)
        if address == "bad" and form != "handler":
            try:
                await shop.wait(timeout=60 if form == "deadline" else 1)
            finally:
                await shop.step("refund")
            await check(address)
        try:
            if form != "return":
                await ctx.run("ship", ship, address)
        except NonRetryable:
            await shop.step("refund")
            raise

    return order


@pytest.mark.parametrize("keep_steps", [False, True])
@pytest.mark.parametrize(
    "form", ["raised", "return", "handler", "deadline", "uuid", "charge in a call", "called"]
)
async def test_an_order_that_was_refunded_by_hand_is_not_shipped(
    shop: Shop, form: str, keep_steps: bool
) -> None:
    async def caller(address: str, ctx: Context) -> None:
        await ctx.call("order", "child", address)

    async def child(name: str, ctx: Context) -> None:
        await shop.step(name)

    order = refunding(shop, form)
    app = await (start(shop, caller, order) if form == "called" else start(shop, order, child))
    shop.job = await app.submit("order", "bad", total_timeout=4)
    await asyncio.sleep(6)
    assert shop.done[-1] == "refund"
    with suppress(Conflict):
        await shop.retry(payload="home", keep_steps=keep_steps)
    await asyncio.sleep(5)
    if len({*shop.keys.get("charge", ())}) < 2:  # Without a name, a failed call gets a new job.
        assert "ship" not in shop.done
        assert await shop.job.status() != "completed"


@pytest.mark.parametrize("form", ["raised", "handler"])
@pytest.mark.parametrize(("choice", "charges"), [("force", 1), ("repeat", 2), ("keep", 2)])
async def test_the_operator_chooses_the_keys_after_a_possible_refund(
    shop: Shop, form: str, choice: str, charges: int
) -> None:
    await shop.begin(refunding(shop, form), payload="bad")
    await asyncio.sleep(5)
    with pytest.raises(Conflict, match="compensated"):
        await shop.retry(payload="home")
    await shop.retry(payload="home", failed_steps=choice)
    await shop.job.result(timeout=10)
    assert (shop.done[-1], len({*shop.keys["charge"]})) == ("ship", charges)


async def fail_after_nested_calls(shop: Shop, form: str) -> None:
    """Leaves a dead letter whose completed call has charged two calls further down."""
    outages = ["bad"] if form == "retried" else []

    async def child(depth: int, ctx: Context) -> None:
        await ctx.run("connect", lambda: check(outages.pop() if outages else ""))
        await (ctx.call("pay", "child", depth - 1) if depth else shop.step("charge"))
        if form == "begun again" and depth == 2:
            raise BeginAgain(1)

    async def order(fields: dict[str, str], ctx: Context) -> None:
        await ctx.call("pay", "child", 2)
        await ctx.run("ship", check, fields["address"])

    shop.job = await (await start(shop, order, child)).submit("order", {"address": "bad"})
    await asyncio.sleep(5)
    if form == "retried":
        await shop.retry()


@pytest.mark.parametrize("form", ["plain", "retried"])
async def test_the_nested_calls_of_a_completed_call_keep_their_keys(shop: Shop, form: str) -> None:
    await fail_after_nested_calls(shop, form)
    for address in ("bad", "home"):
        body = {
            "ids": [shop.job.id],
            "payload_merge": {"address": address},
            "confirm": "yes",
        }
        await shop.site.client.transport.json("POST", "/v1/dlq/replay", body)
        await asyncio.sleep(5)
    await shop.job.result(timeout=10)
    assert shop.keys["charge"] == shop.keys["charge"][:1] * 3


@pytest.mark.parametrize("form", ["too many", "begun again"])
async def test_nested_calls_whose_keys_are_not_kept_do_not_run_again(
    shop: Shop, form: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if form == "too many":
        monkeypatch.setattr("cluster.machine.reducers.durable.key_seeds.NESTED_BYTES_MAX", 10)
    await fail_after_nested_calls(shop, form)
    keys = {*shop.keys["charge"]}
    with pytest.raises(Conflict, match="--keep-steps"):
        await shop.retry(payload={"address": "home"})
    await shop.retry(payload={"address": "home"}, failed_steps="force")  # It derives the same keys.
    await shop.job.result(timeout=10)
    assert {*shop.keys["charge"]} == keys


@pytest.mark.parametrize("step", ["quote", "charge"])
async def test_a_call_that_was_retried_from_a_step_is_charged_once(shop: Shop, step: str) -> None:
    children = []

    async def charge() -> None:
        await (check("bad") if len(children) == 1 else shop.effect("charge"))

    async def child(ctx: Context) -> None:
        children.append(ctx.job_id)
        await shop.step("quote")
        await ctx.run("charge", charge)

    async def order(address: str, ctx: Context) -> None:
        await ctx.call("pay", "child")
        await ctx.run("ship", check, address)

    shop.job = await (await start(shop, order, child)).submit("order", "bad")
    await asyncio.sleep(5)
    await shop.jobs.retry(children[0], from_step=step, confirm="yes")
    await asyncio.sleep(5)
    with suppress(Conflict):
        await shop.retry(payload="bad", failed_steps="repeat")
    await shop.retry(payload="home", keep_steps=True, failed_steps="repeat")
    await shop.job.result(timeout=10)
    assert len({*shop.keys["charge"]}) == 1


@pytest.mark.parametrize(
    "options", [{}, {"payload": "home"}, {"payload": "home", "keep_steps": True}]
)
@pytest.mark.parametrize("form", ["handler", "call in a handler"])
async def test_an_order_whose_refund_got_no_answer_is_not_shipped(
    shop: Shop, form: str, options: dict[str, Any]
) -> None:
    outages = ["bad"]

    async def refund() -> None:
        await shop.effect("refund")
        raise TimeoutError

    async def child(ctx: Context) -> None:
        await ctx.run("refund", refund)

    async def order(address: str, ctx: Context) -> None:
        await shop.step("charge")
        try:
            await ctx.run("check", lambda: check(outages.pop() if outages else ""))
        except NonRetryable:
            await (child(ctx) if form == "handler" else ctx.call("refund", "child"))
            raise
        await shop.step("ship")

    shop.job = await (await start(shop, order, child)).submit("order", "bad")
    await asyncio.sleep(5)
    with suppress(Conflict):
        await shop.retry(**options)
    assert {*shop.done} == {"charge", "refund"}


@pytest.mark.parametrize("depth", [0, 1])
async def test_a_completed_call_that_may_have_refunded_needs_a_choice(
    shop: Shop, depth: int
) -> None:
    async def child(address: str, depth: int, ctx: Context) -> None:
        if depth:
            await ctx.call("order", "child", {"address": address, "depth": 0})
            return
        with suppress(NonRetryable):
            await refunding(shop, "handler")(address, ctx)

    async def order(address: str, ctx: Context) -> None:
        await ctx.call("order", "child", {"address": address, "depth": depth})
        await check(address)

    shop.job = await (await start(shop, order, child)).submit("order", "bad")
    await asyncio.sleep(5)
    assert shop.done == ["charge", "refund"]
    with pytest.raises(Conflict, match=r"The call 'order' .* compensated"):
        await shop.retry(payload="home")
    await shop.retry(payload="home", failed_steps="force")
    await shop.job.result(timeout=10)


@pytest.mark.parametrize("keep_steps", [False, True])
@pytest.mark.parametrize("addresses", [["home"], ["bad", "home"]])
@pytest.mark.parametrize("form", ["unanswered", "called", "followed"])
async def test_a_new_payload_does_not_bypass_a_refund(
    shop: Shop, form: str, addresses: list[str], keep_steps: bool
) -> None:
    async def without_answer(name: str) -> None:
        await shop.effect(name)
        raise TimeoutError

    async def order(address: str, ctx: Context) -> None:
        await shop.step("charge")
        await ctx.sleep("settle", 1)
        if address == "bad" and form == "followed":
            await shop.step("refund")
            await ctx.run("mail", without_answer, "mail")
        elif address == "bad":
            await ctx.run("refund", without_answer, "refund")
        await shop.step("ship")

    async def caller(address: str, ctx: Context) -> None:
        await ctx.call("order", "child", address)

    app = await start(shop, caller if form == "called" else order, order)
    shop.job = await app.submit("order", "bad")
    await asyncio.sleep(5)
    for address in addresses:
        await shop.retry(payload=address, keep_steps=keep_steps)
    assert "ship" not in shop.done
    if form != "called":
        assert "'refund'" in await shop.why() or "'mail'" in await shop.why()
        await shop.retry(accept_changes=True)
        assert (shop.done[-1], len({*shop.keys["charge"]})) == ("ship", 1)


@pytest.mark.parametrize("form", ["handled", "undone"])
async def test_a_function_with_nothing_to_compensate_needs_no_choice(shop: Shop, form: str) -> None:
    async def order(address: str, ctx: Context) -> None:
        if form == "undone":
            await shop.step("charge", undo="refund")
        try:
            await ctx.run("check", check, address)
        except NonRetryable:
            await shop.step("alert")
            raise

    await shop.begin(order, payload="bad")
    await shop.retry(payload="home")
    assert await shop.job.status() == "completed"


@pytest.mark.parametrize("place", ["function", "after a call", "failed call", "before a charge"])
@pytest.mark.parametrize("ending", ["failed step", "handler", "raised"])
async def test_steps_that_follow_no_key_may_change_with_the_payload(
    shop: Shop, place: str, ending: str
) -> None:
    async def quote(ctx: Context) -> None:
        await ctx.run("quote", int)

    async def order(address: str, ctx: Context) -> None:
        await (ctx.call("quote", "child") if place == "after a call" else quote(ctx))
        await ctx.run(("route", address), int)
        await ctx.sleep("settle", 1)
        if place == "before a charge" and ending != "handler":
            await shop.step("charge")
        try:
            await (check(address) if ending == "raised" else ctx.run("ship", check, address))
        except NonRetryable:
            if ending == "handler":
                await ctx.run("alert", int)
            raise

    async def caller(address: str, ctx: Context) -> None:
        await ctx.call("order", "child", address)

    functions = (caller, order) if place == "failed call" else (order, quote)
    shop.job = await (await start(shop, *functions)).submit("order", "bad")
    for address in ("bad", "home"):
        await asyncio.sleep(3)
        await shop.retry(payload=address)
    await shop.job.result(timeout=10)
    assert len({*shop.keys.get("charge", ())}) <= 1
