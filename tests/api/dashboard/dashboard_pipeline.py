"""A nightly pipeline of 20 steps. Each step that runs appends a line to a ledger file, which is
independent of what the cluster reports."""

import asyncio
import os
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from quorate import Context, Scheduler

SOURCES = ("orders", "customers", "products", "payments")
# Each step, with the steps that it waits for.
AFTER: dict[str, list[str]] = {
    "wait_for_export": [],
    **{f"extract_{source}": ["wait_for_export"] for source in SOURCES},
    **{f"clean_{source}": [f"extract_{source}"] for source in SOURCES},
    "join_sales": ["clean_orders", "clean_customers", "clean_products"],
    "reconcile": ["clean_orders", "clean_payments"],
    "load_warehouse": ["join_sales", "reconcile"],
    "archive_raw": ["join_sales"],
    "revenue": ["load_warehouse"],
    "churn": ["load_warehouse"],
    "stock": ["load_warehouse"],
    "check_quality": ["revenue", "churn", "stock"],
    "publish": ["check_quality"],
    "report": ["publish"],
    "clean_up": ["report", "archive_raw"],
}
FROM_LOAD = (
    "load_warehouse", "revenue", "churn", "stock", "check_quality", "publish", "report", "clean_up",
)  # fmt: skip


def schedule(ledger: Path, seconds: float = 0.0) -> dict[str, Any]:
    """Returns the definition of the schedule. It is paused, so that only backfills start runs. A
    step takes between one and four times `seconds`."""
    steps = [
        {"id": step, "name": "run_step", "queue": "etl", "after": after,
         "payload": {"day": "{{ quorate.run_date }}", "step": step, "ledger": str(ledger),
                     "seconds": seconds * (1 + len(step) % 4)}}
        for step, after in AFTER.items()
    ]  # fmt: skip
    return {
        "schedule": "0 2 * * *",
        "timezone": "Europe/Berlin",
        "paused": True,
        "workflow": {"name": "sales", "steps": steps},
    }


app = Scheduler(name="shop")


@app.task(queue="etl", max_retries=0)
async def run_step(day: str, step: str, ledger: str, seconds: float, ctx: Context) -> int:
    """Fails if a file `DAY.STEP` exists beside the ledger."""
    assert day == str(ctx.run_date)
    await asyncio.sleep(seconds)
    if Path(ledger).with_name(f"{day}.{step}").exists():
        raise ValueError(f"the export of {day} has no column <b>amount</b>")
    file = os.open(ledger, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(file, f"{day} {step} {ctx.job_id}\n".encode())
    os.close(file)
    return len(step)


class Entry(NamedTuple):
    day: str
    step: str
    job_id: str


def entries(ledger: Path) -> list[Entry]:
    """Returns the ledger in order. A job that was delivered twice is listed twice."""
    lines = ledger.read_text().splitlines() if ledger.exists() else []
    return [Entry(*line.split()) for line in lines]


def runs(ledger: Path) -> Counter[tuple[str, str]]:
    """Counts how often each step ran for each day."""
    return Counter((entry.day, entry.step) for entry in entries(ledger))
