"""A script repairs payments whose idempotency key is the job's public id."""

import asyncio

from quorate import Context, NonRetryable, current
from tests.compare.program import application, effect, flag, scenario, set_flag
from tests.compare.stage import Stage

app = application()
flow = app.workflow("billing")


@flow.task(each=["ann"], max_retries=0, timeout=5)
async def bill(customer: str) -> None:
    effect("charged", current().public_id)
    if flag("outage"):
        await asyncio.sleep(60)


def charge() -> None:
    effect("charged", current().public_id)


def ship() -> None:
    if flag("outage"):
        raise NonRetryable("the carrier is down")


@app.task(max_retries=0)
async def order(ctx: Context) -> None:
    await ctx.with_options(undo=lambda _: effect("refunded")).run("charge", charge)
    await ctx.run("ship", ship)


def flags(is_guarded: bool) -> list[str]:
    return ["--if-unmarked"] if is_guarded else []


@scenario(is_guarded=[False, True])
async def item_after_a_timeout(stage: Stage, is_guarded: bool) -> None:
    await stage.start_worker()
    set_flag("outage")
    run = await stage.load().flow.submit()
    await run.wait(30)
    set_flag("outage", False)
    await stage.command("workflows retry", run.id, *flags(is_guarded))
    await stage.settle()


@scenario(is_guarded=[False, True])
async def order_after_a_refund(stage: Stage, is_guarded: bool) -> None:
    await stage.start_worker()
    set_flag("outage")
    job = await stage.client.submit("order")
    await stage.settle()
    set_flag("outage", False)
    await stage.command("jobs retry", job.id, "--failed-steps", "repeat", *flags(is_guarded))
    await stage.settle()
