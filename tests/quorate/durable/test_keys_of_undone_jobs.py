"""A dead letter that has undone all its work frees its unique key."""

import asyncio
from typing import Any

import pytest
from first_drafts import FORMS, PLACES, outcome, running

from quorate import Conflict, Context, NonRetryable, Scheduler, SyncContext, current
from tests.quorate.durable.shop_releases import open_shop

FREES = [
    "declined",
    "declined in a call",
    "nothing before",
    "no key",
    "undone call",
    "values",
    "refunded after two tries",
]
KEEPS = [
    "timed out",
    "timed out in a call",
    "declined on the second try",
    "step without undo",
    "call without undo",
    "failed undo",
    "failed undo of a call",
    "timed out after a random value",
    "public id",
]


def checkout(case: str, form: str = "async") -> Any:
    tries: list[str] = []

    def charge(card: str) -> str:
        if case not in ("no key", "timed out after a random value"):
            tries.append(current().step_key)
        if card == "good":
            return "paid"
        is_second = len(tries) == 2
        if "timed out" in case or case == "no key" or ("tr" in case and not is_second):
            raise TimeoutError
        if case == "refunded after two tries":
            return "held"
        raise NonRetryable("declined")

    def release(reservation: Any) -> None:
        if "failed undo" in case:
            raise NonRetryable("cannot release")

    def declare(app: Scheduler) -> None:
        @app.task()
        async def hold() -> None:
            pass

        if case != "call without undo":

            @hold.undo
            async def let_go(job: Any) -> None:
                release(job)

        @app.task()
        async def pay(card: str, ctx: Context) -> str:
            return await ctx.run("charge", charge, card)

        async def order(card: str, ctx: Context) -> str:
            if case in ("values", "timed out after a random value"):
                await ctx.now()
                await ctx.uuid()
            if case == "public id":
                assert ctx.public_id
            if case == "step without undo":
                await ctx.run("mail", int)
            if case != "nothing before":
                await ctx.with_options(undo=release).run("reserve", int)
            if case in ("undone call", "call without undo"):
                await ctx.call("hold", hold)
            if case.endswith("in a call"):
                return await ctx.call("pay", pay, card)
            if case != "refunded after two tries":
                return await ctx.run("charge", charge, card)
            if await ctx.with_options(undo=release).run("charge", charge, card) == "held":
                raise NonRetryable("sold out")
            return "paid"

        async def calling(card: str, ctx: Context) -> str:
            await ctx.call("hold", hold)
            return await ctx.run("charge", charge, card)

        def plain(card: str, ctx: SyncContext) -> str:
            ctx.with_options(undo=release).run("reserve", int)
            return ctx.run("charge", charge, card)

        function = calling if case == "failed undo of a call" else order
        app.task(name="order")(plain if form == "plain" else function)

    return declare


async def try_another_card(app: Scheduler) -> Any:
    first = await app.submit("order", "bad", key="cart-7")
    assert await outcome(app, first) in ("NonRetryable", "TimeoutError", "JobFailed")
    await asyncio.sleep(5)
    try:
        return await outcome(app, await app.submit("order", "good", key="cart-7"))
    except Conflict:
        return "conflict"


@pytest.mark.in_ci
@PLACES
@pytest.mark.parametrize("case", FREES + KEEPS)
async def test_the_key_is_free_only_if_no_effect_can_remain(place: str, case: str) -> None:
    async with running(place, checkout(case)) as app:
        assert await try_another_card(app) == ("paid" if case in FREES else "conflict")


@FORMS
@pytest.mark.parametrize("case", ["declined", "timed out"])
async def test_encrypted_names_change_nothing(case: str, form: str) -> None:
    async with running("node", checkout(case, form), encryption_key="ab" * 32) as app:
        assert await try_another_card(app) == ("paid" if case in FREES else "conflict")


@PLACES
async def test_a_purge_frees_a_kept_key_and_a_retry_does_not(place: str) -> None:
    async with running(place, checkout("timed out")) as app:
        assert await try_another_card(app) == "conflict"
        (letter,) = (await app.client.dlq.list()).items
        await app.client.jobs.retry(letter.job_id, confirm="yes", failed_steps="repeat")
        await asyncio.sleep(30)
        with pytest.raises(Conflict):
            await app.submit("order", "good", key="cart-7")
        await app.client.dlq.purge(letter.job_id)
        assert await outcome(app, await app.submit("order", "good", key="cart-7")) == "paid"


async def test_the_key_stays_while_the_undo_of_a_call_runs() -> None:
    def declare(app: Scheduler) -> None:
        @app.task()
        async def hold() -> None:
            pass

        @hold.undo
        async def let_go(job: Any) -> None:
            await asyncio.sleep(30)

        @app.task(name="order")
        async def order(card: str, ctx: Context) -> None:
            await ctx.call("hold", hold)
            raise NonRetryable("sold out")

    async with running("node", declare) as app:
        assert await try_another_card(app) == "conflict"
        await asyncio.sleep(30)
        await app.submit("order", "good", key="cart-7")


async def test_a_decline_after_an_interrupted_try_keeps_the_key() -> None:
    keys: list[str] = []

    async def charge() -> None:
        keys.append(current().step_key)
        if len(keys) == 1:
            await asyncio.sleep(3600)
        raise NonRetryable("declined")

    async def order(ctx: Context) -> None:
        await ctx.run("charge", charge)

    async with open_shop() as shop:
        await shop.begin(order, key="cart-7")
        await shop.deploy(order)
        assert (await shop.job.status(), len(keys)) == ("failed", 2)
        with pytest.raises(Conflict):
            await shop.site.client.submit("order", key="cart-7")
