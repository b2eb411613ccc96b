"""A nightly pipeline: wait for the day's files, clean each one, load a table, and report.

    make up                            # in one terminal
    python examples/daily_sales.py     # in another

The program writes three days of sample files and backfills these days. It then corrects one file
and reruns the days from the step `extract`. The files are in the folder SALES_FOLDER.
"""

import asyncio
import csv
import os
import sqlite3
import tempfile
from contextlib import closing
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

from quorate import Context, Scheduler, Worker, sensors

FOLDER = Path(os.environ.get("SALES_FOLDER") or Path(tempfile.gettempdir(), "daily-sales"))

app = Scheduler(name="daily-sales")
sales = app.workflow("daily_sales")


def day_of(ctx: Context) -> str:
    """The run on the night of 2 March covers 1 March, the day on which its interval starts."""
    assert ctx.data_interval is not None, "this task runs only as part of a schedule"
    return ctx.data_interval.start.date().isoformat()


@sales.task
async def arrived(ctx: Context) -> None:
    """The stores write `_SUCCESS` after their last file. The job holds no slot while it waits."""
    await sensors.file(FOLDER / day_of(ctx) / "_SUCCESS").wait(timeout="6h", every="5m")


@sales.task(after=arrived)
def extract(ctx: Context) -> list[str]:
    return sorted(str(path) for path in (FOLDER / day_of(ctx)).glob("*.csv"))


@sales.task(each=extract, max_parallel=8, max_retries=2)
def transform(path: str) -> dict[str, Any]:
    """Runs once for each store's file."""
    with Path(path).open(newline="", encoding="utf-8") as file:
        cents = sum(int(Decimal(row["euros"]) * 100) for row in csv.DictReader(file))
    return {"store": Path(path).stem, "cents": cents}


@sales.task(after=transform, locks=["warehouse"])
async def load(transform: list[dict[str, Any]], ctx: Context) -> int:
    """Replaces the day's rows, so that a retry or a rerun does not count a sale twice."""
    await asyncio.to_thread(replace_day, day_of(ctx), transform)
    return sum(int(total["cents"]) for total in transform)


@sales.task
def report(load: int, ctx: Context) -> None:
    print(f"{day_of(ctx)}: {load / 100:.2f} euros")


app.cron("0 2 * * *", timezone="Europe/Berlin")(sales)


def replace_day(day: str, totals: list[dict[str, Any]]) -> None:
    with closing(sqlite3.connect(FOLDER / "warehouse.db")) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS sales (day TEXT, store TEXT, cents INTEGER)")
        database.execute("DELETE FROM sales WHERE day = ?", (day,))
        rows = [(day, total["store"], total["cents"]) for total in totals]
        database.executemany("INSERT INTO sales VALUES (?, ?, ?)", rows)


def write_sales(day: date, **euros_by_store: str) -> None:
    folder = FOLDER / day.isoformat()
    folder.mkdir(parents=True, exist_ok=True)
    for store, euros in euros_by_store.items():
        (folder / f"{store}.csv").write_text(f"item,euros\ntea,{euros}\n", encoding="utf-8")
    (folder / "_SUCCESS").touch()


async def main() -> None:
    first, last, schedules = date(2025, 3, 2), date(2025, 3, 4), app.client.schedules
    for number in range(3):
        write_sales(first + timedelta(days=number - 1), berlin="10.50", paris=f"{number}.00")
    async with Worker(app):
        await app.sync_schedules()
        backfill = await schedules.backfill("daily_sales", first, last, max_parallel=3)
        assert backfill.backfill_id is not None
        while True:
            progress = await schedules.backfill_progress("daily_sales", backfill.backfill_id)
            if not (progress.waiting or progress.running):
                break
            await asyncio.sleep(0.1)

        print("Paris has corrected its figures for 2 March.")
        write_sales(date(2025, 3, 2), paris="100.00")
        rerun = await schedules.rerun("daily_sales", first, last, "extract", max_parallel=1)
        for run in rerun.runs:
            await app.client.workflows.get(run.workflow_id, wait=60)
        await schedules.pause("daily_sales")  # No files will arrive tonight.
    await app.close()


if __name__ == "__main__":
    asyncio.run(main())
