"""Schedules and backfills that several tests use."""

from schedule_helpers import (
    NIGHTLY,
    STEPS,
    TIMING,
    X,
    complete,
    fail,
    take,
)

ONE_STEP = {**NIGHTLY, "workflow": {"name": "etl", "steps": STEPS[:1]}}
JOB = {**TIMING, "name": "t", "max_retries": 0}
DAYS = [f"2026-03-{number}" for number in (28, 29, 30, 31)]
DAY = {"from": DAYS[0], "to": DAYS[0]}


async def backfill(api, worker, dates=DAY, failing=(), **options):
    """Backfills the dates and ends their runs. `failing` has the positions of those that fail."""
    body = {**dates, **options, "confirm": "yes"}
    count = (await api("POST", f"{X}/backfill", body)).json["count"]
    for position, job in enumerate(await take(worker, count)):
        await (fail if position in failing else complete)(api, worker, job)
    return count
