"""A called function is cancelled during its charge, never gets the receipt, and ends as a dead
letter. An operator then retries its caller."""

from quorate import Context, current
from tests.compare.incidents import OPTIONS, provider
from tests.compare.program import application, effect, flag, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
HAS_PATCH = setting("has_patch", False)


async def charge() -> None:
    effect("charge", current().step_key)
    await provider()


@app.task(**OPTIONS)
async def fulfil(ctx: Context) -> None:
    name = "pay" if HAS_PATCH and await ctx.patched("pay") else "charge"
    await ctx.with_options(undo=lambda _: effect("refund")).run(name, charge)


@app.task(max_retries=1)
async def checkout(ctx: Context) -> None:
    await ctx.call("fulfil", fulfil)


@scenario(deploy=["unchanged", "patched"])
async def retried_caller(stage: Stage, deploy: str) -> None:
    set_flag("slow")
    await stage.start_worker()
    caller = await checkout.submit()
    await stage.until(lambda: flag("called"))
    await stage.stop_workers(kill=True)
    await stage.command("jobs cancel --name fulfil")
    set_flag("slow", False)
    set_flag("down")
    await stage.start_worker({"has_patch": deploy == "patched"})
    await stage.settle()
    set_flag("down", False)
    await stage.command("jobs retry", caller.id)
    await stage.settle()
