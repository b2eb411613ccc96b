"""Modelled on Mozilla's telemetry-airflow: a nightly model waits for another pipeline's data.

Each date depends on the previous date, and runs on a temporary compute cluster.
"""

import asyncio

from quorate import (
    Context,
    sensors,
)
from tests.compare.incidents import OPTIONS, provider
from tests.compare.program import application, effect, scenario, set_flag
from tests.compare.stage import Stage

app = application()
flow = app.workflow("value")


@app.cron("0 3 * * *", keep_runs=10)
@app.task()
async def searches(ctx: Context) -> str:
    return str(ctx.run_date)


@flow.task()
async def upstream(ctx: Context) -> None:
    await sensors.schedule_run(app, "searches", ctx.run_date).wait(timeout="1m", every="10s")


@flow.task(after=upstream)
async def rent(ctx: Context) -> str:
    effect(f"cluster of {ctx.run_date}", "rented")
    return f"cluster of {ctx.run_date}"


@flow.task(**OPTIONS)
async def fit(rent: str, ctx: Context) -> None:
    await provider()
    effect("model", rent, ctx.data_interval.start.isoformat())


@flow.task(after=fit, teardown_of=rent)
async def release(rent: str) -> None:
    effect(rent, "released")


app.cron("0 4 * * *", depends_on_past=True)(flow)
DATES = ("2025-12-29", "2025-12-30")


@scenario(repair=["retry", "rerun", "replay", "mark"])
async def failed_first_date(stage: Stage, repair: str) -> None:
    set_flag("down")
    await stage.start_worker()
    await stage.command("schedules backfill value", *DATES)
    await asyncio.sleep(3)
    await stage.command("schedules backfill searches", *DATES)
    await asyncio.sleep(30)
    set_flag("down", False)
    [run] = [each async for each in stage.client.workflows.iterate(status="failed")]
    match repair:
        case "retry":
            await stage.command("workflows retry", run.id)
        case "rerun":
            await stage.command("schedules rerun value", DATES[0], DATES[0], "--from", "fit")
        case "replay":
            await stage.command("dlq replay --all")
        case "mark":
            await stage.command("workflows mark", run.id, "fit", "completed")
    await asyncio.sleep(20)
    effect("runs", sorted([each.status async for each in stage.client.workflows.iterate()]))
