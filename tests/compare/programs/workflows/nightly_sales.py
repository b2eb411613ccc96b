"""A nightly pipeline announces its date and fails. Another pipeline waits for that event."""

import asyncio

from quorate import Context
from tests.compare.incidents import OPTIONS, provider
from tests.compare.program import application, effect, scenario, set_flag
from tests.compare.simulated_stage import SimulatedStage

app = application()
sales = app.workflow("sales")
report = app.workflow("report")


@sales.task()
async def extract(ctx: Context) -> list[str]:
    effect("extract", str(ctx.run_date))
    return ["eu", "us"]


@sales.task(each=extract)
async def load(region: str) -> None:
    effect(f"load {region}", "done")


async def announce(date: str) -> None:
    effect("announce", date)
    await app.client.events.send(f"sales:{date}")


@sales.task(after=load, **OPTIONS)
async def publish(ctx: Context) -> None:
    await ctx.run("announce", announce, str(ctx.run_date))
    await ctx.run("index", provider)


@report.task(after=report.wait("sales", event="sales:{{ quorate.run_date }}"))
async def mail(ctx: Context) -> None:
    effect("mail", str(ctx.run_date))


app.cron("0 13 * * *")(sales)
app.cron("10 13 * * *")(report)

REPAIRS = {
    "retry": ("workflows retry", "{run}"),
    "retry_all": ("workflows retry", "{run} --all"),
    "rerun_failed": ("workflows rerun", "{run} --failed"),
    "rerun_from": ("workflows rerun", "{run} --from load"),
    "mark": ("workflows mark", "{run} publish completed"),
    "replay": ("dlq replay", "--all"),
    "date_failed": ("schedules rerun", "sales 2026-01-01 2026-01-01 --failed"),
    "date_all": ("schedules rerun", "sales 2026-01-01 2026-01-01 --all"),
    "backfill": ("schedules backfill", "sales 2026-01-01 2026-01-01"),
    "skip": ("schedules skip", "sales 2026-01-01 2026-01-01"),
}


@scenario(repair=REPAIRS)
async def failed_date(stage: SimulatedStage, repair: str) -> None:
    set_flag("down")
    await stage.start_worker()
    await asyncio.sleep(5)
    await stage.skip("62m")
    set_flag("down", False)
    (run,) = (await stage.client.workflows.list(name="sales")).items
    words, arguments = REPAIRS[repair]
    await stage.command(words, *arguments.format(run=run.id).split())
    await stage.skip("20m")
    for run in (await stage.client.workflows.list()).items:
        effect(f"runs of {run.name}", run.status)
