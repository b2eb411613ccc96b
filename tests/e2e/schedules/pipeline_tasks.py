"""A nightly pipeline whose jobs report the time that they were given."""

from datetime import date

from quorate import Context, Scheduler, SyncContext

app = Scheduler(name="shop")
flow = app.workflow("sales")


def described(ctx: Context) -> str:
    assert ctx.data_interval is not None
    start, end = ctx.data_interval
    return f"{ctx.schedule_id} {ctx.run_date} {(end - start).total_seconds() / 3600:g}h"


@app.task()
async def child(ctx: Context) -> str:
    return described(ctx)


@app.task(kind="process")
def in_process(ctx: SyncContext) -> str:
    return described(ctx)


@flow.task(max_retries=1, retry={"base_seconds": 0.01})
async def extract(day: date, ctx: Context) -> list[str]:
    assert day == ctx.run_date
    if not ctx.failures:
        raise RuntimeError("the first attempt fails")
    return [described(ctx)]


@flow.task()
async def load(extract: list[str], ctx: Context) -> list[str]:
    called = await ctx.call("child", child)
    submitted = await (await in_process.submit()).result()
    line = "echo $QUORATE_SCHEDULE_ID $QUORATE_RUN_DATE $QUORATE_INTERVAL_START"
    command = await (await app.submit("command", {"command": line})).result()
    return [*extract, called, submitted, command["stdout"].strip()]


# The end of March has a clock change, and no regular run disturbs a test.
DAY = "{{ quorate.run_date }}"
app.cron("0 0 26-31 3 *", timezone="Europe/Berlin", payload=DAY, paused=True)(flow)
