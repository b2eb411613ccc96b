"""A worker of an earlier release that stays after a deploy gets only the work that needs it."""

import asyncio
from collections import Counter
from typing import Any

from quorate import Context
from tests.nightly import size
from tests.quorate.durable.shop_releases import Shop, open_shop


def order_of(shop: Shop, release: str, *events: str, first_step: str = "charge") -> Any:
    async def function(ctx: Context) -> None:
        await ctx.run(first_step, shop.effect, f"began on {release}")
        await ctx.event("outcome", *events, timeout="1d")
        await ctx.run("end", shop.effect, f"ended on {release}")

    return function


async def submit(shop: Shop, count: int) -> None:
    for _ in range(count):
        await shop.site.workers[-1].app.submit("order")
        await asyncio.sleep(1)


async def test_new_and_waiting_functions_move_to_the_current_release() -> None:
    async with open_shop() as shop:
        await shop.add(order_of(shop, "v1", "paid"))
        await submit(shop, 4)
        await shop.add(order_of(shop, "v2", "paid", "disputed"))
        await submit(shop, 4)
        await shop.site.client.events.send("disputed")
        await asyncio.sleep(5)
        assert Counter(shop.done) == {"began on v1": 4, "began on v2": 4, "ended on v2": 8}


async def test_a_function_that_needs_the_earlier_release_is_tried_only_once() -> None:
    async with open_shop() as shop:
        await shop.begin(order_of(shop, "v1", "paid"))
        await shop.add(order_of(shop, "v2", "paid", first_step="other"))
        await asyncio.sleep(size(80, 200))
        assert (await shop.job.job()).attempt <= 3
        await shop.site.client.events.send("paid")
        await asyncio.sleep(5)
        assert shop.done == ["began on v1", "ended on v1"]
