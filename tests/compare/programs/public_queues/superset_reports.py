"""Modelled on Superset: a job runs every minute, and submits the due reports with a start time.

A setting turns the schedule off. Version 2 changes the schedule's payload.
"""

import asyncio
from datetime import UTC, datetime, timedelta

from quorate import (
    Context,
)
from tests.compare.incidents import FIXED, OPTIONS
from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
FORMAT = "png" if setting("version", 1) == 1 else "pdf"


@app.task(**OPTIONS)
async def report(due: datetime, format: str) -> None:
    effect(f"report of {due:%H:%M}", format)


@app.task(**OPTIONS)
async def dispatch(format: str, ctx: Context) -> None:
    due = ctx.nominal_at + timedelta(seconds=10)
    delay = max(due - datetime.now(UTC), timedelta())
    await report.submit(due, format, delay=delay, key=due.isoformat())


if setting("reports", True):
    app.cron("* * * * *", payload=FORMAT, timezone="Asia/Kolkata")(dispatch)


@scenario(change=["deploy", "rollback", "canary", "turned_off", "downtime", "paused"])
async def three_minutes(stage: Stage, change: str) -> None:
    await stage.start_worker(release="v1")
    await asyncio.sleep(80)
    match change:
        case "deploy" | "rollback":
            await stage.replace_workers(FIXED, release="v2")
        case "canary":
            await stage.stop_workers(await stage.start_worker(FIXED, release="v2"))
        case "turned_off":
            await stage.replace_workers({"reports": False}, release="v1")
        case "downtime":
            await stage.stop_workers()
        case "paused":
            await stage.command("schedules pause dispatch")
    await asyncio.sleep(60)
    if change not in ("deploy", "canary"):
        await stage.replace_workers(release="v1")
    await asyncio.sleep(60)
