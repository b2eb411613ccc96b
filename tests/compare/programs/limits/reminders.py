"""Reminders are due a day before a booking, and go through a provider that may be down."""

import asyncio
from datetime import UTC, datetime, timedelta
from email.message import Message
from urllib.error import HTTPError

from tests.compare.program import application, effect, flag, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
STATUS = setting("status", 503)


@app.task(max_retries=1)
async def remind(booking: int) -> None:
    if flag("down"):
        raise HTTPError("/messages", STATUS, "not sent", Message(), None)


@scenario(lists_jobs=False, hours_ahead=[2, 48])
async def booking(stage: Stage, hours_ahead: int) -> None:
    await stage.start_worker()
    start = datetime.now(UTC) + timedelta(hours=hours_ahead)
    with stage.may_refuse("submit"):
        await remind.submit(1, run_at=start - timedelta(days=1))
    await stage.settle(5)
    effect("sent", len(await stage.jobs(status="completed")))


@scenario(lists_jobs=False, status=[404, 500, 503], breaker=["none", "3"])
async def outage(stage: Stage, breaker: str) -> None:
    await stage.start_worker()
    await stage.command("tasks limit", "remind", "--breaker", breaker)
    set_flag("down")
    await remind.submit_many(range(12))
    await asyncio.sleep(40)
    set_flag("down", False)
    await stage.settle()
    effect("sent", len(await stage.jobs(status="completed")))
    effect("errors", sorted({str(job.error_type) for job in await stage.jobs(status="failed")}))


@app.task(max_retries=0)
async def pay_deposit(booking: int, error: str) -> None:
    effect(f"deposit {booking}", "charged")
    await asyncio.sleep(1)
    if not flag("down"):
        return
    if error == "504":
        raise HTTPError("/charges", 504, "Gateway Timeout", Message(), None)
    raise ConnectionError


@scenario(error=["504", "connection"])
async def without_retries(stage: Stage, error: str) -> None:
    await stage.start_worker()
    await stage.command("tasks limit", "pay_deposit", "--breaker", "1")
    set_flag("down")
    await pay_deposit.submit(1, error)
    await asyncio.sleep(10)
    set_flag("down", False)
    await pay_deposit.submit(2, error)
    await stage.settle()
