"""An event that is sent while a run exists reaches the run's wait, however late that begins."""

from datetime import UTC, datetime
from typing import Any

import pytest

from quorate import Scheduler
from quorate.testing import simulated


def checkout(app: Scheduler, shipped: list[Any], event: Any) -> Any:
    flow = app.workflow("checkout")

    @flow.task()
    async def reserve(order: int = 7) -> None:
        pass

    approved = flow.wait("approved", event="approved", timeout="5d", after=reserve)
    payment = flow.wait("paid", event=event, timeout="5d", after=approved)

    @flow.task(after=payment)
    async def ship(paid: int) -> None:
        shipped.append(paid)

    return flow


@pytest.mark.parametrize("way", ["computed", "constant", "nested", "dated"])
async def test_a_payment_waits_for_a_late_approval(way: str) -> None:
    app, shipped = Scheduler(name="shop"), list[int]()
    names = {"computed": lambda order: f"paid:{order}", "dated": "paid:{{ quorate.run_date }}"}
    flow = checkout(app, shipped, names.get(way, "paid:7"))
    if way == "nested":
        inner, flow = flow, app.workflow("outer")
        flow.include(inner)
    if way == "dated":
        app.cron("0 0 2 1 *", id="checkout")(flow)
    async with simulated(app, start=datetime(2030, 1, 1, 23, 30, tzinfo=UTC)) as world:
        if way != "dated":
            await flow.submit(7)
        await world.run("1h")
        await app.client.events.send("paid:2030-01-02" if way == "dated" else "paid:7", 30)
        await world.run("2d")
        await app.client.events.send("approved")
        await world.run("1m")
        assert shipped == [30]


@pytest.mark.parametrize("ttl", [0, "1h", "1d"])
async def test_an_event_with_its_own_ttl_lapses(ttl: Any) -> None:
    app, shipped = Scheduler(name="shop"), list[int]()
    flow = checkout(app, shipped, "paid:7")
    async with simulated(app) as world:
        await flow.submit(7)
        await app.client.events.send("paid:7", 30, ttl=ttl)
        await world.run("25h")
        await app.client.events.send("approved")
        await world.run("1m")
        assert shipped == []


async def test_the_retry_of_a_failed_run_gets_the_event() -> None:
    app, shipped = Scheduler(name="shop"), list[int]()
    flow = checkout(app, shipped, "paid:7")
    async with simulated(app) as world:
        run = await flow.submit(7)
        await app.client.events.send("paid:7", 30)
        await world.run("6d")
        assert (await app.client.workflows.get(run.id)).status == "failed"
        await app.client.workflows.retry(run.id)
        await app.client.events.send("approved")
        await world.run("1m")
        assert shipped == [30]
