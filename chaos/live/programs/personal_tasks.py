"""Tasks that leave a mark of one person in every kind of value."""

from chaos.byte_search import mark
from quorate import Context, Scheduler

LARGE_BYTES = 2 << 20

app = Scheduler(name="personal")
flow = app.workflow("onboarding")


@app.task()
async def plain(ctx: Context, who: str, text: str) -> str:
    ctx.log(mark(who, "log"))
    return mark(who, "result")


@app.task(max_retries=1)
async def failing(ctx: Context, who: str, text: str) -> None:
    ctx.checkpoint(mark(who, "checkpoint"))
    raise ValueError(mark(who, "attempt" if ctx.attempt == 1 else "error"))


@app.task(cache="1h")
async def cached(who: str, text: str) -> str:
    return mark(who, "cached")


@app.task()
async def large(who: str, text: str) -> str:
    return mark(who, "largeresult").ljust(LARGE_BYTES)


@app.task()
async def child(who: str, text: str) -> str:
    return mark(who, "childresult")


@app.task()
async def durable(ctx: Context, who: str) -> None:
    await ctx.run("step", mark, who, "step")
    await ctx.call("child", child, who, mark(who, "childpayload"))
    await ctx.publish("state", mark(who, "state"))
    message = await ctx.receive("message", timeout="1h")
    assert message is not None
    await ctx.reply(message, mark(who, "reply"))
    await ctx.event("event", f"signup-{who}", timeout="1h")
    await ctx.ask(mark(who, "question"), str, timeout="1h", name="question")


@flow.task()
async def first(who: str, text: str) -> list[list[str]]:
    return [[who, mark(who, "item")]] * 2


@flow.task(each=first)
async def each_item(item: list[str]) -> str:
    return mark(item[0], "itemresult")


@flow.task()
async def last(each_item: list[str]) -> str:
    return each_item[0].replace("itemresult", "flowresult")
