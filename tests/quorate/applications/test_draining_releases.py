"""When the workers of a release can stop, and which work waits for other code."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

import pytest

from cluster.actors.applications import recent_calls
from quorate import Scheduler
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.errors import ResultTimeout
from quorate.testing import simulated
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

GPU = {"gpu": "yes"}


async def roll_out(site: Site, app: Scheduler, release: str, **options: Any) -> None:
    await deploy(app, site.client, release=release, accept=["callers:ship", "jobs:ship"])
    await site.start(app, release=release, **options)


async def needs(site: Site) -> str:
    old = (await site.client.apps.get("shop")).releases[-1]
    assert old.can_stop == (not old.needed_by)
    return "; ".join(old.needed_by)


def two_releases(site: Site, change: str = "") -> tuple[Scheduler, Scheduler]:
    old, new = site.with_tasks("pack", "ship"), site.with_tasks("pack")
    if change == "parameter":

        @new.task()
        async def ship(value: Any, carrier: str) -> None: ...

    elif change != "task":
        site.task(new, "ship", "ship")
    return old, new


@pytest.mark.parametrize("jobs", [1, 200])
@pytest.mark.parametrize("change", ["parameter", "task", "release"])
async def test_a_release_is_needed_between_the_jobs_of_its_callers(
    site: Site, change: str, jobs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recent_calls, "RECENT_MS", 12_000)
    old, new = two_releases(site, change)
    options = {"release": "1"} if change == "release" else {}
    await roll_out(site, old, "1", slots=jobs)
    await old.tasks["ship"].submit_many(range(jobs), **options)
    await asyncio.sleep(2)
    await roll_out(site, new, "2")
    await site.client.apps.retire("shop")
    for _ in range(2):
        with pytest.raises(ResultTimeout, match="callers of ship"):
            await site.client.apps.wait_drained("shop", timeout=8)
        await (await old.tasks["ship"].submit(1, **options)).result(5)
    await site.client.apps.wait_drained("shop", timeout=17)


async def test_recent_jobs_that_the_current_release_can_run_do_not_count(site: Site) -> None:
    old, new = two_releases(site)
    await roll_out(site, old, "1")
    await (await old.tasks["ship"].submit()).result(5)
    await deploy(new, site.client, release="2")
    assert "callers of ship" in await needs(site)
    await site.start(new, release="2")
    assert not await needs(site)


async def test_a_new_leader_watches_a_release_before_it_can_stop() -> None:
    async with (
        simulated(base := Scheduler(name="base"), nodes=3) as world,
        AsyncExitStack() as stack,
    ):
        site = Site(base.nodes, stack)
        await asyncio.sleep(5)
        for release, app in zip("12", two_releases(site), strict=True):
            await roll_out(site, app, release)
            stack.push_async_callback(site.stop, site.workers[-1])
        assert not await needs(site)
        world.kill_leader()
        await asyncio.sleep(10)
        assert "new leader" in await needs(site)
        await site.client.apps.wait_drained("shop", "1", timeout=65)


@pytest.mark.parametrize("change", ["task", ""])
async def test_a_stored_follow_up_needs_a_release_that_can_run_it(site: Site, change: str) -> None:
    old, new = two_releases(site, change)
    await roll_out(site, old, "1")
    await roll_out(site, new, "2")
    job = await old.tasks["pack"].submit(delay=60, on_success=old.tasks["ship"].job({}))
    await site.client.apps.retire("shop")
    assert ("1 follow-up job of ship" in await needs(site)) == bool(change)
    await job.cancel()
    assert not await needs(site)


async def test_a_job_whose_label_only_the_old_workers_have(site: Site) -> None:
    old, new = two_releases(site)
    await roll_out(site, old, "1", labels=GPU)
    await roll_out(site, new, "2")
    job = await old.tasks["ship"].submit(delay=5, requires=GPU)
    await old.tasks["ship"].submit(requires={"label": "that no release has"})
    assert "1 job of ship whose requirements" in await needs(site)
    (stranded,) = (await site.client.apps.retire("shop")).stranded
    assert "1 job of task ship: its workers of release 1 are retired" in stranded
    assert await needs(site)
    await site.start(new, release="2", labels=GPU)
    assert not await needs(site)
    assert not (await site.client.apps.get("shop")).stranded
    await job.result(10)


async def test_the_workers_of_a_release_run_the_deployed_payload_of_a_schedule(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    await deploy(site.ticking("ci", payload=1), site.client, release="1")
    await site.start(site.ticking("worker", payload=2), release="1")
    assert {*await site.during(5)} == {("worker", 1)}
    assert "differs from its workers in the schedule cleanup" in caplog.text


async def test_the_workers_of_a_release_run_the_deployed_payload_of_a_step(site: Site) -> None:
    def code(payload: int) -> Scheduler:
        flow = (app := site.app()).workflow("nightly")
        flow.add(site.task(app, "load", "load"), payload=payload)
        app.every("2s", id="nightly")(flow)
        return app

    await deploy(code(1), site.client, release="1")
    await site.start(code(2), release="1")
    assert {*await site.during(5)} == {("load", 1)}


async def test_a_rule_that_outlasts_a_fallback_does_not_run_on_older_code(site: Site) -> None:
    def code(mark: str) -> Scheduler:
        @(app := site.app()).task()
        async def bill(event: str, body: Any) -> None:
            site.ran.append(mark)

        return app

    old, new = code("old"), code("new")
    new.on("paid", id="rule")(new.tasks["bill"])
    await site.start(old, release="1")
    await site.stop(await site.start(new, release="2"))
    await asyncio.sleep(5)
    assert await site.release() == "1"
    await site.client.events.send("paid")
    await asyncio.sleep(20)
    assert not site.ran
    await site.start(new, release="2")
    await asyncio.sleep(5)
    assert site.ran == ["new"]


def with_flow(site: Site, queue: str, last_step: str, kind: Any = int) -> tuple[Scheduler, Any]:
    app = site.app()

    async def fetch(value: Any) -> None: ...

    fetch.__annotations__["value"] = kind
    flow = app.workflow("sales")
    first = flow.add(app.task(queue=queue)(fetch), "fetch")
    flow.add(site.task(app, "load", "load"), last_step, after=first, payload=1)
    return app, flow


@pytest.mark.parametrize(("queue", "last_step"), [("other", "publish"), ("default", "report")])
async def test_a_run_needs_only_the_release_that_can_run_it(
    site: Site, queue: str, last_step: str
) -> None:
    """Release 2 has the run's graph but not its queue, or its parameters but not its graph."""
    caller, flow = with_flow(site, queue, last_step)
    bystander, _ = with_flow(site, "default", "publish")
    current, _ = with_flow(site, "default", "archive", str)
    for release, app in zip("123", (caller, bystander, current), strict=True):
        plan = await plan_deploy(app, site.client, release=release)
        await deploy(app, site.client, release=release, accept=[e.id for e in plan.findings])
    await deploy(current, site.client, release="4")
    await site.start(bystander, release="2")
    await site.start(current, release="4")
    await flow.submit(5)
    await asyncio.sleep(5)
    releases = {each.name: each for each in (await site.client.apps.retire("shop")).releases}
    assert not releases["2"].needed_by
    assert releases["1"].needed_by
