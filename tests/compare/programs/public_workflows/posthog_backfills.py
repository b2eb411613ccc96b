"""Modelled on PostHog: a backfill exports one day at a time, and always records its final status.

The steps' inputs hold a credential from the worker's settings. Version 2 adds an optional input.
"""

from dataclasses import dataclass
from datetime import date

from quorate import Context, current
from tests.compare.incidents import OPTIONS, provider, undergo
from tests.compare.program import application, effect, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
VERSION = setting("version", 1)
TOKEN = setting("token", "first token")


@dataclass
class Slice:
    bucket: str
    day: date
    token: str
    if VERSION == 2:
        compression: str | None = None


async def export_day(inputs: Slice) -> int:
    effect("export", inputs, current().step_key)
    if inputs.day.day == 2:
        await provider()
    return 100


async def set_status(status: str) -> None:
    effect("status", status)


@app.task(**OPTIONS)
async def backfill(bucket: str, days: int, ctx: Context) -> int:
    await ctx.run("open", set_status, "running")
    status = "aborted"
    rows = 0
    try:
        for day in range(1, days + 1):
            inputs = Slice(bucket, date(2025, 6, day), TOKEN)
            rows += await ctx.run(("day", day), export_day, inputs)
        status = "done"
    finally:
        await ctx.run("close", set_status, status)
    return rows


@scenario(
    incident=[
        "timeout",
        "jobs_cancel",
        "dlq_merge",
        "jobs_retry",
        "other_settings",
        "deploy",
        "plan",
    ],
)
async def three_days(stage: Stage, incident: str) -> None:
    job = await backfill.submit("lake", 3)
    await undergo(stage, incident, job.id, days=4)


REPAIRS = {
    "from_start": ["--from", "open"],
    "from_failure": ["--from", "day / 2"],
    "repeat": ["--failed-steps", "repeat"],
}


@scenario(repair=list(REPAIRS), rotated=[False, True])
async def failed_day(stage: Stage, repair: str, rotated: bool) -> None:
    set_flag("down")
    job = await backfill.submit("lake", 3)
    await stage.start_worker()
    await stage.settle()
    set_flag("down", False)
    if rotated:
        await stage.replace_workers({"token": "new token"})
    await stage.command("jobs retry", job.id, *REPAIRS[repair])
    await stage.settle()
