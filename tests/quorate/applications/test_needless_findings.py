"""`callers:` is only a note if the cluster has recorded that a task has no callers."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from stored_folders import stored_node

from quorate import Client, Conflict, Scheduler
from quorate.application.workflow_functions import Flow
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, findings, replace_workers, roll_out

__all__ = ["site"]  # a fixture

NOTE = "only the application's own schedules and workflows have started"


def with_cleanup(site: Site, key: str | None = None) -> Scheduler:
    app = site.ticking("cleanup", key=key)
    site.task(app, "ship", "ship")
    return app


async def test_a_task_that_only_its_schedule_has_started_can_be_deleted(site: Site) -> None:
    await roll_out(site, "1", with_cleanup(site))
    new = site.with_tasks("ship")
    assert await findings(new) == {"callers:cleanup": "warning"}  # Silence is no evidence.
    await asyncio.sleep(5)
    plan = await plan_deploy(new, site.client, release="2")
    assert not plan.findings
    assert [NOTE in each for each in plan.notes] == [True]
    await deploy(new, site.client, release="2", canary=True, strict=True)


@pytest.mark.parametrize("caller", ["job", "batch", "rule", "schedule", "follow-up", "workflow"])
async def test_one_other_job_keeps_the_finding_for_good(site: Site, caller: str) -> None:
    await roll_out(site, "1", old := with_cleanup(site))
    cleanup, client = old.tasks["cleanup"], site.client
    match caller:
        case "job":
            await client.submit("cleanup")
        case "batch":
            await cleanup.submit_many([1, 2, 3])
        case "rule":
            rule = {"event": "go", "job": {"name": "cleanup"}}
            await client.transport.json("PUT", client.rules._item_path("outside"), rule)
            await client.events.send("go")
            await client.rules.delete("outside")
        case "schedule":
            await client.schedules.put("outside", name="cleanup", every="1h")
            await client.schedules.trigger("outside")
            await asyncio.sleep(1)
            await client.schedules.delete("outside")
        case "follow-up":
            await old.tasks["ship"].submit(on_success=cleanup)
        case "workflow":
            steps = [{"id": "only", "name": "cleanup"}]
            await client.transport.json("POST", "/v1/workflows", {"name": "x", "steps": steps})
    await asyncio.sleep(5)
    await roll_out(site, "2", with_cleanup(site))
    await asyncio.sleep(5)
    assert await findings(site.with_tasks("ship")) == {"callers:cleanup": "warning"}


async def test_the_jobs_of_another_tenant_do_not_count(site: Site) -> None:
    async with Client(site.url, key=(await site.client.access.init()).key) as admin:
        red, blue = [(await admin.access.create(t, "admin", tenant=t)).key for t in ("red", "blue")]
    site.client = site.app(key=red).client
    await roll_out(site, "1", with_cleanup(site, red))
    await site.app(key=blue).client.submit("cleanup")
    await asyncio.sleep(5)
    site.task(new := site.app(key=red), "ship", "ship")
    assert await findings(new) == {}


async def test_a_task_from_before_the_record_keeps_the_finding(tmp_path: Path) -> None:
    """Release 0.7.0 deployed and ran `with_cleanup` at a level without the record."""
    node = stored_node("task_without_record_of_callers", tmp_path)
    async with node as url, AsyncExitStack() as stack:
        site = Site(url, stack)
        worker = await site.start(with_cleanup(site), release="1")
        assert (await site.during(5))["cleanup"]
        assert await findings(site.with_tasks("ship")) == {"callers:cleanup": "warning"}
        await site.stop(worker)


def pipeline(site: Site, change: str = "") -> tuple[Scheduler, Flow]:
    app = site.app()
    flow = app.workflow("sales")

    @flow.task()
    async def extract() -> int:
        return 1

    if change == "insert":

        @flow.task()
        async def dedupe(extract: int) -> int:
            return extract

        async def load(dedupe: int) -> None: ...
    elif change == "retype":

        async def load(extract: str) -> None: ...
    else:

        async def load(extract: int) -> None: ...

    flow.task()(load)
    app.cron("0 2 1 1 *")(flow)
    return app, flow


async def test_a_step_can_be_inserted_between_two_that_pass_data(site: Site) -> None:
    old, flow = pipeline(site)
    await roll_out(site, "1", old)
    await (await flow.submit()).result(10)
    assert await findings(pipeline(site, "insert")[0]) == {}
    assert await findings(pipeline(site, "retype")[0]) == {"callers:sales.load": "warning"}
    assert await findings(site.with_tasks("ship")) == {"callers:sales": "warning"}


async def test_a_pipeline_that_only_its_schedule_has_started_can_be_deleted(site: Site) -> None:
    await roll_out(site, "1", pipeline(site)[0])
    await site.client.schedules.trigger("sales")
    await asyncio.sleep(5)
    assert await findings(site.with_tasks("ship")) == {}


async def test_a_release_whose_promotion_failed_can_be_reverted(site: Site) -> None:
    old, _ = pipeline(site)
    await roll_out(site, "1", old)
    canary, flow = pipeline(site, "insert")
    await admit(site.client, canary, "2")
    await replace_workers(site, "2", canary)
    with pytest.raises(Conflict, match=r"callers:sales\.dedupe"):
        await deploy(old, site.client, release="3", canary=True, strict=True)
    await (await flow.submit()).result(10)
    await deploy(old, site.client, release="3", canary=True, strict=True)


def with_flag(site: Site, *, is_set: bool) -> Scheduler:
    app = site.with_tasks("ship")
    if is_set:
        app.every("1h", id="extra")(app.tasks["ship"])
    return app


async def test_a_pool_that_differs_only_in_that_flag_is_still_awaited(site: Site) -> None:
    pools = [with_flag(site, is_set=each) for each in (False, True)]
    await roll_out(site, "1", *pools)
    with pytest.raises(Conflict, match="absent:extra"):
        await roll_out(site, "2", pools[0])


async def test_a_pool_without_workers_at_the_admission_is_still_awaited(site: Site) -> None:
    """The cluster cannot tell this from workers that were restarted with other settings."""
    await roll_out(site, "1", with_flag(site, is_set=False), with_flag(site, is_set=True))
    await replace_workers(site, "1", with_flag(site, is_set=True))
    with pytest.raises(Conflict, match="absent:extra"):
        await roll_out(site, "2", with_flag(site, is_set=False))
