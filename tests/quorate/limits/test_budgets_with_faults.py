"""Compares a budget with a ledger, in a simulated cluster that loses leaders and workers."""

import asyncio
import random
from collections import Counter
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from quorate import Argument, Scheduler
from quorate.testing import simulated

BERLIN = ZoneInfo("Europe/Berlin")


@pytest.mark.parametrize("seed", [1, 2])
async def test_each_local_day_starts_exactly_the_jobs_that_its_budget_allows(seed: int) -> None:
    """The days include a change of the clocks and the end of a month."""
    app = Scheduler(name="shop")
    app.limit("customer", budget="1000/d", timezone="Europe/Berlin")

    @app.task(keys={"customer": Argument("customer")}, costs={"customer": 300}, max_retries=9)
    async def ask(customer: str) -> None:
        await asyncio.sleep(60)

    customers = ("ann", "bob") * 16
    rng = random.Random(seed)
    start = datetime(2027, 10, 30, 21, 50, tzinfo=UTC)
    faults = {"kill_worker": "8h", "kill_leader": "8h"}
    async with simulated(app, seed=seed, start=start, faults=faults) as world:
        jobs = [await ask.submit(customer) for customer in customers]
        for _ in range(3):
            resets_at = (await app.client.limits.get("customer", "ann")).resets_at
            assert resets_at is not None
            await world.run((resets_at - world.now).total_seconds() + rng.uniform(-1, 0.05))
            world.kill_leader()
            await world.run("1h")
        await world.settle()
    ledger = Counter[tuple[str, str]]()
    for job, customer in zip(jobs, customers, strict=True):
        first = next(line for line in world.story if f" ask {job.id} begins" in line)
        began = datetime.fromisoformat(first.partition(" ask ")[0]).replace(tzinfo=UTC)
        ledger[customer, began.astimezone(BERLIN).strftime("%m-%d")] += 1
    days = ("10-30", "10-31", "11-01", "11-02")
    assert ledger == {(customer, day): 4 for customer in ("ann", "bob") for day in days}
