"""What the plan of a deploy objects to, and what it lets pass."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import make_dataclass
from typing import Any

import pytest

from cluster.actors.applications import live_versions
from quorate import Scheduler, sensors
from quorate.deploys.plan import plan_deploy
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

MODELS = {
    "Box": make_dataclass("Box", [("width", int), ("label", str)]),
    "Reordered": make_dataclass("Box", [("label", str), ("width", int)]),
    "Renamed": make_dataclass("Box", [("width", int), ("text", str, "")]),
}


def function_with(parameters: str) -> Callable[..., Any]:
    names: dict[str, Any] = {**MODELS, "Any": Any}
    exec(compile(f"async def ship({parameters}): ...", "shop", "exec", dont_inherit=True), names)
    return names["ship"]


def shipping(site: Site, parameters: str, key: str | None = None, **options: Any) -> Scheduler:
    (app := site.app(key=key)).task(**options)(function_with(parameters))
    return app


async def findings(app: Scheduler, **options: Any) -> dict[str, str]:
    plan = await plan_deploy(app, app.client, **options)
    assert {each.finding for each in plan.affected} == {
        each.id for each in plan.findings if each.severity == "error"
    }
    return {each.id: each.severity for each in plan.findings}


async def test_a_plan_warns_of_a_moved_positional_parameter(site: Site) -> None:
    await site.start(shipping(site, "days: int = 30"))
    moved = shipping(site, "batch: int = 500, days: int = 30")
    assert await findings(moved) == {"callers:ship": "warning"}
    assert not await findings(shipping(site, "days: int = 30, batch: int = 500"))


async def test_a_plan_shows_that_a_task_loses_its_time_limit(site: Site) -> None:
    await site.start(shipping(site, "days=7"))
    new = shipping(site, "days=7", timeout=None)
    plan = await plan_deploy(new, new.client)
    assert [(each.name, each.detail) for each in plan.changes] == [("ship", "options")]


async def test_a_plan_warns_of_calls_that_the_current_code_may_still_make(site: Site) -> None:
    await site.start(shipping(site, same := "box: Box, count: int = 1", queue="low"))
    for parameters in (
        "box: Box, carrier: str, count: int = 1",
        "box: Box, count: int",
        "box: Box",
        "box: Renamed, count: int = 1",
        "box: Box, count: str = ''",
    ):
        new = shipping(site, parameters, queue="low")
        assert await findings(new) == {"callers:ship": "warning"}, parameters
    for options in ({"queue": "high"}, {"queue": "low", "name": "send"}):
        assert await findings(shipping(site, same, **options)) == {"callers:ship": "warning"}
    assert not await findings(shipping(site, same, queue="high"), queues=["low"])
    for parameters in (same, "box: Reordered, fast: bool = False, count: float | None = 1"):
        assert not await findings(shipping(site, parameters, queue="low"))


@pytest.mark.parametrize(
    ("old", "arguments", "new", "fits"),
    [
        ("days: int = 30", {"days": 365}, "batch: int = 500, days: int = 30", True),
        ("user_id: int", {"user_id": 5}, "order_id: int", False),
        ("box: Box", {"box": MODELS["Box"](1, "a")}, "box: Renamed", False),
    ],
)
async def test_a_plan_binds_arguments_by_name(
    site: Site, old: str, arguments: dict[str, Any], new: str, fits: bool
) -> None:
    await site.start(app := shipping(site, old))
    await app.tasks["ship"].submit(**arguments, delay="1h")
    assert ("arguments:ship" not in await findings(shipping(site, new))) == fits


async def test_a_plan_checks_extra_keywords(site: Site) -> None:
    await site.start(app := shipping(site, "days: int, **fields: int"))
    await app.tasks["ship"].with_options(delay="1h").submit(1, count=2)
    for parameters in ("days: int, **others: float", "days: int, count: int = 0, **fields: int"):
        assert not await findings(shipping(site, parameters)), parameters
    for parameters in ("days: int", "days: int, **fields: str"):
        assert await findings(shipping(site, parameters)) == {
            "arguments:ship": "error",
            "callers:ship": "warning",
        }


async def test_a_plan_names_payloads_that_would_bind_differently(site: Site) -> None:
    await site.start(shipping(site, "filters: dict | None = None"))
    body = b'{"name": "ship", "payload": {"limit":500}, "delay_seconds": 3600}'
    await site.client.transport.request("POST", "/v1/jobs", body)
    await site.client.schedules.put("daily", "ship", payload={"limit": 500}, every="1d")
    new = shipping(site, "filters: dict | None = None, limit: int = 10")
    assert await findings(new) == {"arguments:ship": "error", "schedule:daily": "error"}


async def test_an_equivalent_annotation_of_a_webhook_passes(site: Site) -> None:
    await site.start(shipping(site, "event: str, body: dict"))
    hook = {"sender": "token", "secret": "x" * 16, "job": {"name": "ship"}}
    await site.client.transport.request("PUT", "/v1/hooks/bank", json.dumps(hook).encode())
    assert not await findings(shipping(site, "event: str, body: dict[str, Any]"))
    assert "hook:bank" in await findings(shipping(site, "event: str, body: dict[str, int]"))


async def test_a_plan_decodes_the_payloads_of_future_jobs(site: Site) -> None:
    admin = site.app(key=(await site.client.access.init()).key).client
    key = (await admin.access.create("red", "admin", tenant="red")).key
    blind = (await admin.access.create("ci", "viewer", tenant="red", payloads=False)).key
    await site.start(old := shipping(site, "order, fast=False", key))
    await old.client.schedules.put("daily", "ship", payload=5, every="1d")
    job = {"name": "other", "on_success": {"name": "ship", "payload": {"order": 5}}}
    await old.client.transport.request("POST", "/v1/jobs", json.dumps(job).encode())

    both = {"schedule:daily": "error", "jobs:other": "error"}
    assert not await findings(shipping(site, "order: int, fast=False", key))
    assert await findings(shipping(site, "order: str, fast=False", key)) == both
    assert await findings(shipping(site, "order: int, fast=False", blind)) == both


@pytest.mark.parametrize(
    ("old", "new", "fits"),
    [("int", "float", True), ("Box", "Reordered", True), ("float", "int", False)],
)
async def test_a_later_step_may_get_a_wider_type(
    site: Site, old: str, new: str, fits: bool
) -> None:
    def release(annotation: str) -> Any:
        flow = site.app().workflow("sales")

        @flow.task(after=flow.wait("go", event="go"))
        async def pack() -> Any: ...

        flow.task()(function_with(f"pack: {annotation}"))
        return flow

    before, after = release(old), release(new)
    await site.start(before._app)
    await before.submit()
    assert ("run:sales" not in await findings(after._app)) == fits


async def test_a_plan_names_the_jobs_that_will_need_another_release(site: Site) -> None:
    worker = await site.start(app := shipping(site, "order: int"), release="v1")
    await site.client.queues.pause("default")
    due = await app.tasks["ship"].submit(1, release="v1")
    later = await app.tasks["ship"].submit(2, release="v1", delay="1d")
    assert not await findings(app, release="v1")
    (work,) = (await plan_deploy(app, site.client, release="v2")).affected
    assert (work.finding, work.ids) == ("release:ship", [later.id])
    await site.stop(worker)
    (work,) = (await plan_deploy(app, site.client, release="v2")).affected
    assert work.ids == [due.id, later.id]


def loading(site: Site, task: str, **options: Any) -> Scheduler:
    app = site.app()
    tasks = {name: site.task(app, name, name) for name in ("load", "ingest")}
    app.cron("* * * * *", **options)(tasks[task])
    return app


async def test_a_plan_warns_that_a_renamed_schedule_loses_its_pause(site: Site) -> None:
    await site.start(loading(site, "load"))
    assert not await findings(loading(site, "ingest"))
    await site.client.schedules.pause("load")
    assert await findings(loading(site, "ingest")) == {"paused:load": "warning"}
    assert not await findings(loading(site, "ingest", id="load"))


@pytest.mark.usefixtures("quick_suspension")
async def test_a_plan_names_what_refers_to_a_renamed_schedule(site: Site) -> None:
    @(bank := site.app("bank")).cron("* * * * *")
    @bank.task()
    async def rollup() -> None:
        await sensors.schedule_run(bank, "load").wait(timeout="4h")

    await site.start(loading(site, "load"))
    await site.start(bank)
    await site.client.alerts.set("late", "failures", 1, schedule="load")
    await asyncio.sleep(75)
    plan = await plan_deploy(loading(site, "ingest"), site.client)
    assert [(each.id, each.text.partition(",")[0]) for each in plan.findings] == [
        ("references:load", "schedule rollup waits for schedule load"),
        ("references:load", "alert late watches schedule load"),
    ]


@pytest.mark.parametrize("scope", ["task", "queue"])
async def test_an_alert_on_a_renamed_task_or_queue_is_reported(
    site: Site, scope: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_versions, "POOL_RESTART_MS", 1_000)

    def release(name: str) -> Scheduler:
        site.task(app := site.app(), name, name, queue=name)
        return app

    async def incidents() -> list[str]:
        await asyncio.sleep(15)
        return [each.text for each in (await site.client.alerts.get("broken")).incidents]

    worker = await site.start(release("load"))
    subject: dict[str, Any] = {scope: "load"}
    await site.client.alerts.set("broken", "failures", 1, quiet=0, **subject)
    assert "references:load" in await findings(release("ingest"))
    await site.stop(worker)
    assert await incidents() == []
    worker = await site.start(release("ingest"))
    (text,) = await incidents()
    assert f"the {scope} has left the code" in text
    await site.stop(worker)
    await site.start(release("load"))
    assert await incidents() == []
