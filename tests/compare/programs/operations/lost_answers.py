"""A provider applies a charge and its refund, but neither answer arrives in time."""

from quorate import Context, current
from tests.compare.program import application, effect, flag, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()


class ReadTimeout(Exception):
    """As in httpx and requests, this is not a subclass of TimeoutError."""


ERRORS = {"builtin": TimeoutError, "library": ReadTimeout}
ERROR = ERRORS[setting("error", "builtin")]


async def send(request: str) -> None:
    effect(request, current().step_key)
    if flag("slow"):
        raise ERROR("the provider has not answered")


@app.task(max_retries=0)
async def order(ctx: Context) -> None:
    try:
        await ctx.run("charge", send, "charge")
    except ERROR:
        await ctx.run("refund", send, "refund")
        raise
    await ctx.run("ship", effect, "ship", "done")


@scenario(error=ERRORS, command=["jobs retry", "dlq replay"])
async def repair(stage: Stage, command: str) -> None:
    set_flag("slow")
    await stage.start_worker()
    job = await order.submit()
    await stage.settle()
    set_flag("slow", False)
    await stage.command(command, job.id)
    await stage.settle()
