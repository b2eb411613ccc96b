"""The event of an earlier run does not release a wait for a constant name."""

import asyncio
from typing import Any

import pytest

from quorate import Scheduler
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


def deployment(app: Scheduler, shipped: list[str], **wait: Any) -> Any:
    flow = app.workflow("deploy")

    @flow.task()
    async def build(version: str = "v") -> None:
        await asyncio.sleep(1)

    approval = flow.wait("approval", after=build, **{"event": "approved", **wait})

    @flow.task(after=approval)
    async def ship() -> None:
        shipped.append("shipped")

    return flow


@pytest.mark.parametrize("way", ["submit", "nested", "template", "schedule"])
async def test_each_run_needs_its_own_event(site: Site, way: str) -> None:
    app, shipped = site.app(), list[str]()
    flow = deployment(app, shipped)
    if way == "nested":
        inner, flow = flow, app.workflow("outer")
        flow.include(inner)
    if way == "template":
        app.template("deploy")(flow)
    if way == "schedule":
        app.cron("0 0 1 1 *", id="deploy")(flow)
    await site.start(app)
    await asyncio.sleep(2)
    for runs in range(2):
        if way == "template":
            await app.client.templates.submit("deploy")
        elif way == "schedule":
            await app.client.schedules.trigger("deploy")
        else:
            await flow.submit()
        await asyncio.sleep(3)
        assert len(shipped) == runs
        await app.client.events.send("approved")
        await asyncio.sleep(3)
        assert len(shipped) == runs + 1


async def test_the_order_within_one_millisecond_counts(site: Site) -> None:
    app, shipped = site.app(), list[str]()
    flow = deployment(app, shipped)
    await site.start(app)
    await flow.submit()
    await app.client.events.send("approved")
    await flow.submit()
    await asyncio.sleep(5)
    assert len(shipped) == 1


@pytest.mark.parametrize("wait", [{"event": lambda _: "approved"}, {"consume": True}])
async def test_a_computed_or_consumed_name_matches_an_earlier_event(site: Site, wait: Any) -> None:
    app, shipped = site.app(), list[str]()
    flow = deployment(app, shipped, **wait)
    await site.start(app)
    await app.client.events.send("approved")
    await (await flow.submit()).result(timeout=5)
    assert shipped == ["shipped"]
