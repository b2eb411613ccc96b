"""Modelled on Redash: equal queries share a job, and scheduled queries have their own queue.

Interactive queries compete with a backlog of scheduled ones for one data source.
"""

import asyncio
from datetime import date
from decimal import Decimal
from typing import Any, NamedTuple

from quorate import (
    Context,
)
from tests.compare.incidents import OPTIONS, blocking_provider, undergo
from tests.compare.program import application, effect, effects, scenario
from tests.compare.stage import Stage

app = application()


class Table(NamedTuple):
    columns: tuple[str, ...]
    rows: list[tuple[date, Decimal]]


@app.task(cache="10m", **OPTIONS)
def query(sql: str, parameters: dict[str, Any], limit: int = 1000) -> Table:
    effect("query", sql, sorted(parameters.items()), limit)
    blocking_provider()
    return Table(("day", sql), [(date(2025, 5, 1), Decimal("1.10"))])


@app.task(keys={"source": "warehouse"})
async def refresh(widget: int, ctx: Context) -> None:
    await asyncio.sleep(1)
    effect(ctx.queue)


@scenario(
    incident=["nothing", "jobs_cancel", "jobs_retry", "dlq_merge", "jobs_change", "deploy"],
)
async def two_viewers(stage: Stage, incident: str) -> None:
    first = await query.submit("revenue", {"year": 2025, "shop": "eu"})
    second = await query.submit("revenue", {"shop": "eu", "year": 2025})
    effect("shared", first.id == second.id)
    await undergo(stage, incident, first.id, sql="costs")
    later = await query.submit("revenue", {"year": 2025, "shop": "eu"})
    effect("later viewer", later.is_new, await later.result(timeout=30))


LIMITS = {
    "concurrency": "limits set source --concurrency 1",
    "rate": "limits set source --rate 1/s",
    "task": "tasks limit refresh --concurrency 1",
}


@scenario(limit=["none", *LIMITS])
async def interactive_beside_scheduled(stage: Stage, limit: str) -> None:
    if limit in LIMITS:
        await stage.command(LIMITS[limit])
    await refresh.submit_many(range(50), queue="scheduled")
    await stage.start_worker(slots=2, queues=["scheduled", "interactive"])
    await asyncio.sleep(2.5)
    for job in await refresh.submit_many(range(4), queue="interactive"):
        await job.wait(100)
    effect("answered in the first half", len(effects()["scheduled"]) < 25)
    await stage.settle()
