"""A pipeline whose last dates are stale, partial, skipped and late. It needs no worker, because its
steps are marked."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from dashboard_shop import ask

from quorate import Client

STEPS = ("extract", "transform", "load")
DAYS = 12
STALE, LATE, SKIPPED, PARTIAL = 3, 6, 8, DAYS - 1  # positions among the dates


async def complete(client: Client, workflow_id: str | None) -> None:
    for step in STEPS:
        await client.workflows.mark(str(workflow_id), step, "completed", output=None)


async def fill(client: Client) -> list[str]:
    """Creates the schedules `orders` and `sales`, and returns the dates of `sales` up to today."""
    timezone = f"Etc/GMT{datetime.now(UTC).hour - 12:+}"  # It is noon there, so today lasts.
    today = datetime.now(ZoneInfo(timezone)).date()
    steps = [{"id": id, "name": "t", "after": STEPS[:at][-1:]} for at, id in enumerate(STEPS)]
    for name in ("orders", "sales"):
        workflow = {"name": name, "steps": steps}
        await client.schedules.put(name, schedule="0 2 * * *", timezone=timezone, workflow=workflow)
    await client.schedules.backfill("sales", today - timedelta(DAYS - 1), today, max_parallel=DAYS)
    runs = (await client.schedules.dates("sales")).items[::-1]
    for position, run in enumerate(runs):
        if position in (LATE, SKIPPED):
            await client.workflows.cancel(str(run.workflow_id))
        else:
            await complete(client, run.workflow_id)
    await client.schedules.skip("sales", runs[SKIPPED].date, runs[SKIPPED].date)
    await complete(client, await client.schedules.trigger("sales", allow_partial=True))
    start, end = runs[STALE].interval_start, runs[STALE].interval_end
    used = {"from": start, "to": end, "logical_time": {"nominal_at": end, "schedule_id": "sales"}}
    await ask(client, "POST", "/v1/schedules/orders/uses", used)
    await client.schedules.backfill("orders", runs[STALE].date, runs[STALE].date)
    await complete(client, (await client.schedules.dates("orders")).items[0].workflow_id)
    return [run.date for run in runs]
