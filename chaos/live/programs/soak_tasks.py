"""The tasks of `chaos.live.soak`. Both applications have the same durable function.

`app` also has the plain jobs, and one of its workers runs for the whole soak. `shop` is deployed
again and again.
"""

import time

from chaos.live.programs.function_tasks import note
from chaos.live.programs.tasks import app
from quorate import Context, Scheduler

shop = Scheduler(name="shop")


async def record(number: int, effect: str) -> int:
    note(number, effect, time.monotonic())
    return number


async def refund(number: int) -> None:
    await record(number, "refund")


async def order(number: int, sleep_s: float, ctx: Context) -> None:
    """Holds its lock until it waits for the event."""
    await ctx.with_options(undo=refund).run("charge", record, number, "charge")
    await ctx.sleep("packing", sleep_s)
    await ctx.run("pack", record, number, "pack")
    await ctx.event(f"collected:{number}", timeout="1d")
    await ctx.run("ship", record, number, "ship")


app.task(name="default_order", max_retries=50)(order)
shop.task(name="shop_order", queue="shop", max_retries=50)(order)
