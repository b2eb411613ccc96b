"""Pipelines that no application owns, and retried calls of an application without a name.

Before feature level 18, the state machine treats this work differently from that of a named
application. Each part below creates a job or a run only under the earlier rule, or only under the
later rule. A replay with the wrong rule therefore shifts the ids of all later jobs, and the
cancellation of the payout misses its job.
"""

import asyncio
import sys
from contextlib import AsyncExitStack
from datetime import UTC, date, datetime, timedelta
from typing import Any

from quorate import Client, Context, NonRetryable, Scheduler, Worker

from . import Ledger, until, until_status

QUEUES = ("default", "sales", "reports")
SALES = {
    "name": "sales",
    "steps": [
        {"id": "extract", "name": "extract", "queue": "sales"},
    ],
}
REPORT = {
    "name": "report",
    "steps": [
        {"id": "arrived", "wait_for": {"event": "sales:{{ quorate.run_date }}"}},
        {"id": "render", "name": "render", "queue": "reports", "after": [{"step": "arrived"}]},
    ],
}
DIGEST = {
    "name": "digest",
    "steps": [
        {"id": "arrived", "wait_for": {"event": "report:{{ quorate.run_date }}"}},
        {"id": "summarize", "name": "summarize", "after": [{"step": "arrived"}]},
    ],
}
STOCK = {"name": "stock", "steps": [{"id": "count", "name": "count", "queue": "stock"}]}


def declare(app: Scheduler, ledger: Ledger) -> None:
    @app.task()
    async def extract(ctx: Context) -> None:
        ledger.add(f"extract {ctx.run_date}")
        await app.client.events.send(f"sales:{ctx.run_date}")

    @app.task()
    async def render(ctx: Context) -> None:
        ledger.add(f"render {ctx.run_date}")
        await app.client.events.send(f"report:{ctx.run_date}")

    @app.task()
    async def summarize(ctx: Context) -> None:
        ledger.add(f"summarize {ctx.run_date}")

    @app.task()
    async def count() -> None:
        ledger.add("count")

    @app.task()
    async def payout(to: str) -> None:
        ledger.add(f"payout {to}")

    @app.task(max_retries=0)
    async def reserve(item: str, ctx: Context) -> None:
        async def hold() -> None:
            ledger.add(f"hold {item}")

        await ctx.run("hold", hold)
        if item == "seat":
            raise NonRetryable("sold out")
        await ctx.event(f"confirmed:{item}", timeout="30d")

    @app.task(max_retries=0)
    async def book_seat(ctx: Context) -> None:
        await ctx.call("reserve", reserve, "seat")

    @app.task(max_retries=0)
    async def book_room(ctx: Context) -> None:
        await ctx.call("reserve and pay", reserve_and_pay)

    @app.task(max_retries=0)
    async def reserve_and_pay(ctx: Context) -> None:
        async def pay() -> None:
            await ledger.wait_for("hold room")
            await asyncio.sleep(2)  # The called job saves its step meanwhile.
            raise NonRetryable("declined")

        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.call("reserve", reserve, "room"))
            group.create_task(ctx.run("pay", pay))


async def write(stack: AsyncExitStack, ledger: Ledger, level: int) -> dict[str, Any]:
    sys.tracebacklimit = 0  # The traceback of a task group would name the path of this Python.
    app = Scheduler()
    declare(app, ledger)
    await stack.enter_async_context(Worker(app, name="old", slots=8, queues=QUEUES))
    client = await stack.enter_async_context(Client())
    await _run_pipelines(client, ledger)
    await _overlap_a_triggered_run(client)
    jobs = await _retry_callers(client, ledger)
    jobs["cancelled payout"] = (await client.submit("payout", "mallory", queue="payouts")).id
    jobs["payout"] = (await client.submit("payout", "ann", queue="payouts")).id
    await client.jobs.cancel(jobs["cancelled payout"])
    return {"jobs": jobs}


async def _run_pipelines(client: Client, ledger: Ledger) -> None:
    today = datetime.now(UTC).date()
    repeated, cancelled, late = (today - timedelta(days) for days in (4, 3, 2))
    await client.schedules.put("sales", schedule="0 0 * * *", workflow=SALES)
    await client.schedules.put("report", schedule="0 0 * * *", workflow=REPORT)
    await client.schedules.put("digest", schedule="0 0 * * *", workflow=DIGEST)

    async def run_of(schedule: str, day: date, status: str) -> str:
        async def find() -> list[Any]:
            return list((await client.schedules.dates(schedule, day, day, status=status)).items)

        return (await until(find, f"{schedule} of {day} to be {status}"))[0].workflow_id

    async def backfill(schedule: str, day: date, status: str = "completed") -> str:
        await client.schedules.backfill(schedule, day, day)
        return await run_of(schedule, day, status)

    # The event of a triggered run releases a date.
    await backfill("report", today, "running")
    await client.schedules.trigger("sales")
    await run_of("report", today, "completed")

    # So does the earlier event of a date that is being repeated.
    await backfill("sales", repeated)
    await client.queues.pause("sales")
    await backfill("sales", repeated, "running")
    await backfill("report", repeated)
    await client.queues.resume("sales")
    await run_of("sales", repeated, "completed")

    # Both reports are stale now. The later one releases a date while it waits for its repetition.
    await client.queues.pause("reports")
    await client.schedules.rerun_stale("report", max_parallel=1)
    await run_of("report", repeated, "running")
    await backfill("digest", today)
    await client.queues.resume("reports")
    await ledger.wait_for(f"render {today}", 2)
    await run_of("report", today, "completed")

    await client.workflows.cancel(await backfill("report", cancelled, "running"))
    await backfill("report", late, "running")


async def _overlap_a_triggered_run(client: Client) -> None:
    """The overlap policy drops a planned run, although only a triggered run is in its way."""
    await client.schedules.put("stock", every=4, overlap="skip", workflow=STOCK)
    run_id = await client.schedules.trigger("stock")
    await asyncio.sleep(6)
    await client.workflows.cancel(run_id)
    await client.schedules.pause("stock")


async def _retry_callers(client: Client, ledger: Ledger) -> dict[str, str]:
    """A failed call gets a new job when its caller is retried. So does a call whose failure has
    cancelled a call of its own."""
    jobs = {}
    for item in ("seat", "room"):
        job_id = jobs[item] = (await client.submit(f"book_{item}")).id
        await until_status(client, job_id, "failed")
        await client.jobs.retry(job_id)
        await ledger.wait_for(f"hold {item}", 2)
        await until_status(client, job_id, "failed")
    return jobs
