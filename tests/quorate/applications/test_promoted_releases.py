"""`apps promote`: a release's own workers supply its definitions, and no release is retired."""

import asyncio
import json
from dataclasses import make_dataclass
from typing import Any

import pytest

from quorate import Conflict, Scheduler, Worker
from quorate.cli import main
from quorate.errors import AccessDenied, JobFailed, NotFound
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, replace_workers, roll_out

__all__ = ["site"]  # a fixture


async def states(site: Site) -> dict[str, str]:
    return {each.name: each.state for each in (await site.client.apps.get("shop")).releases}


async def refusal(site: Site, release: str) -> str:
    before = await site.client.apps.get("shop")
    with pytest.raises(Conflict) as refused:
        await site.client.apps.promote("shop", release, timeout=3)
    after = await site.client.apps.get("shop")
    assert (after.current, after.declarations) == (before.current, before.declarations)
    assert [each.state for each in after.releases] == [each.state for each in before.releases]
    assert len(after.versions) == len(before.versions)
    return str(refused.value)


def pool(site: Site, *names: str, key: str | None = None) -> Scheduler:
    """Returns code with a task, a queue and a schedule for each name."""
    app = site.app(key=key)
    for name in names:
        app.every("2s", id=name)(site.task(app, name, name, queue=name))
    return app


async def test_the_workers_definitions_apply_and_not_the_runners(site: Site) -> None:
    runner = site.with_tasks("bill")
    runner.every("2s", id="staging", payload="staging")(runner.tasks["bill"])
    production = site.with_tasks("bill")
    production.every("2s", id="billing")(production.tasks["bill"])
    production.on("paid", id="receipt")(production.tasks["bill"])
    await admit(site.client, runner, "1")
    promotion = asyncio.create_task(site.client.apps.promote("shop", "1"))
    await asyncio.sleep(30)
    assert await states(site) == {"1": "canary"}
    await site.start(production, release="1")
    assert [each.name for each in (await promotion).changes] == ["billing", "receipt"]
    await admit(site.client, runner, "1")
    assert not (await site.client.apps.promote("shop", "1")).changes
    assert {*await site.during(5)} == {"bill"}
    assert await states(site) == {"1": "current"}
    assert not await site.client.problems.list()


@pytest.mark.parametrize("last", ["c", "d"])
async def test_jobs_run_whichever_racing_rollout_ends_last(site: Site, last: str) -> None:
    app = site.with_tasks("ship")
    first = "d" if last == "c" else "c"
    for release in "cd":
        await admit(site.client, app, release)
    await replace_workers(site, first, app)
    await site.client.apps.promote("shop", first)
    await replace_workers(site, last, app)
    await (await app.tasks["ship"].submit()).result(5)
    await site.client.apps.promote("shop", last)
    assert await states(site) == {first: "earlier", last: "current"}
    assert f"The live workers have release {last}" in await refusal(site, first)


async def test_a_task_moves_to_its_new_queue_once_that_has_a_worker(site: Site) -> None:
    old = site.with_tasks("ship")
    new = site.app()
    site.task(new, "ship", "new", queue="fast")
    await roll_out(site, "1", old)
    await admit(site.client, new, "2")
    await site.start(new, release="2", queues=["default"])
    assert "no worker serves the queue fast for the task ship" in await refusal(site, "2")
    await (await old.tasks["ship"].submit()).result(5)
    await site.start(new, release="2")
    await site.client.apps.promote("shop", "2")
    job = await site.client.submit("ship")
    assert (await site.client.jobs.get(job.id)).queue == "fast"


async def test_an_old_pipeline_switches_nothing_before_its_workers_exist(site: Site) -> None:
    old = site.ticking("old", payload=1)
    await roll_out(site, "1", old)
    await roll_out(site, "2", site.ticking("new", payload=2))
    await admit(site.client, old, "1")
    assert "it has no worker" in await refusal(site, "1")
    assert {*await site.during(5)} == {("new", 2)}


async def test_a_rollback_needs_no_code_even_after_a_retirement(site: Site) -> None:
    old = site.ticking("old", payload=1)
    await roll_out(site, "1", old)
    await roll_out(site, "2", site.ticking("new", payload=2))
    await site.client.apps.retire("shop")
    await site.start(old, release="1")
    await site.client.apps.promote("shop", "1")
    assert await states(site) == {"1": "current", "2": "earlier"}
    await site.client.apps.retire("shop", "2")
    assert {*await site.during(5)} == {("old", 1)}


@pytest.mark.parametrize("change", ["parameters", "graph"])
async def test_workflows_run_after_a_rollback_by_the_platform(site: Site, change: str) -> None:
    def code(kind: type, steps: list[str]) -> tuple[Scheduler, Any]:
        async def pack() -> Any:
            return kind(1)

        async def store(box: Any) -> None: ...

        store.__annotations__["box"] = kind
        app = site.app()
        flow = app.workflow("packing")
        packed = flow.add(app.task()(pack), "pack")
        stored = app.task()(store)
        for step in steps:
            flow.add(stored, step, after=packed)
        return app, flow

    old, flow = code(int, ["store"])
    new, _ = code(str, ["store"]) if change == "parameters" else code(int, ["store", "copy"])
    await roll_out(site, "1", old)
    await roll_out(site, "2", new)
    await replace_workers(site, "1", old)
    run = await flow.submit()
    await asyncio.sleep(10)
    assert (await site.client.workflows.get(run.id)).status == "completed"


async def test_split_pools_are_awaited_and_united(site: Site) -> None:
    await admit(site.client, site.with_tasks("mail", "video"), "1")
    await site.start(pool(site, "mail"), release="1")
    assert "no worker declares the task video" in await refusal(site, "1")
    video = await site.start(pool(site, "video"), release="1")
    await site.client.apps.promote("shop", "1")
    assert {*await site.during(5)} == {"mail", "video"}
    for version in (None, "1"):
        assert {*(await site.client.apps.contracts("shop", version)).tasks} == {"mail", "video"}
    await site.stop(video)
    await asyncio.sleep(70)
    assert not (await site.client.schedules.get("video")).paused


async def test_the_versions_of_pools_do_not_crowd_out_an_earlier_release(site: Site) -> None:
    names = ("mail", "video", "audio", "print")
    for release in "12345":
        await roll_out(site, release, *map(site.with_tasks, names))
    assert {*(await site.client.apps.contracts("shop", "1")).tasks} == {*names}


async def test_an_absent_pools_schedule_stops_only_if_that_is_accepted(site: Site) -> None:
    await roll_out(site, "1", pool(site, "mail", "digest"), pool(site, "video"))
    await admit(site.client, pool(site, "mail"), "2")
    await replace_workers(site, "2", pool(site, "mail"))
    assert "add --accept absent:video" in await refusal(site, "2")
    done = await site.client.apps.promote("shop", "2", accept=["absent:video"], timeout=0)
    assert {each.name: each.action for each in done.changes} == {"digest": "stop", "video": "stop"}


async def test_two_definitions_of_one_name_conflict_until_one_has_left(site: Site) -> None:
    await roll_out(site, "1", site.ticking("one", payload=1))
    await site.start(site.ticking("two", payload=2), release="1")
    assert "its workers disagree about the schedule cleanup" in await refusal(site, "1")
    await site.stop(site.workers[0])
    await site.client.apps.promote("shop", "1")
    assert {*await site.during(5)} == {("two", 2)}


async def test_an_unfit_job_waits_until_its_finding_is_accepted(site: Site) -> None:
    old = site.app()
    new = site.app()

    @old.task()
    async def ship(order: int, note: str, carrier: str) -> None: ...

    @new.task("ship")
    async def without_carrier(order: int, note: str) -> None: ...

    await roll_out(site, "1", old)
    await roll_out(site, "2", new)
    job = await ship.submit(1, "", "air")
    await asyncio.sleep(10)
    assert await job.status() == "pending"
    await site.client.apps.promote("shop", "2", accept=["arguments:ship"])
    with pytest.raises(JobFailed, match="carrier"):
        await job.result(10)


@pytest.mark.parametrize("count", [0, 1, 3, 250], ids=["job", "batch of one", "batch", "long"])
async def test_an_http_caller_is_warned_of_a_field_that_a_rollback_has_removed(
    site: Site, count: int
) -> None:
    def code(*fields: str) -> Scheduler:
        async def refund(request: Any) -> None: ...

        refund.__annotations__["request"] = make_dataclass("Refund", [(f, int) for f in fields])
        app = site.app()
        app.task(max_retries=1)(refund)
        return app

    async def warnings(**payload: int) -> list[str]:
        job = {"name": "refund", "payload": payload}
        path = "/v1/jobs/batch" if count else "/v1/jobs"
        harmless = [{"name": "refund", "payload": {"order": 2}}] * (count - 1)
        body = json.dumps([*harmless, job] if count else job).encode()
        answer = await site.client.transport.request("POST", path, body=body)
        return json.loads(answer.body).get("warnings", [])

    await roll_out(site, "1", code("order"))
    await roll_out(site, "2", code("order", "cents"))
    await site.start(code("order"), release="1")
    assert not await warnings(order=1, cents=500)
    await site.client.apps.promote("shop", "1")
    assert not await warnings(order=1, trace=7)
    (warning,) = await warnings(order=1, cents=500)
    assert 'the current release does not declare the field "cents"' in warning


async def test_roles_tenants_and_the_audit_trail(site: Site) -> None:
    admin = site.app("caller", (await site.client.access.init()).key).client
    worker = (await admin.access.create("w", "worker", tenant="red")).key
    red = site.app("caller", (await admin.access.create("ci", "operator", tenant="red")).key).client
    blue = site.app(
        "caller", (await admin.access.create("b", "operator", tenant="blue")).key
    ).client
    await admit(red, site.app(), "1")
    for name in ("mail", "video"):
        await site.start(pool(site, name, key=worker), release="1")
    with pytest.raises(AccessDenied):
        await site.app("caller", worker).client.apps.promote("shop", "1")
    with pytest.raises(NotFound):
        await blue.apps.promote("red.shop", "1")
    done = await admin.apps.promote("red.shop", "1")
    again = await red.apps.promote("shop", "1")
    assert (again.version, again.changes) == (done.version, [])
    assert {*await site.during(5)} == {"mail", "video"}
    assert (await red.schedules.get("mail")).queue == "mail"
    trail = json.loads((await admin.transport.request("GET", "/v1/audit")).body)["items"]
    (entry,) = (each for each in trail if "promote" in each["action"])
    assert entry["by"].startswith("first admin")


async def test_a_promotion_lends_no_rights_to_a_key_for_some_queues(site: Site) -> None:
    admin = site.app("caller", (await site.client.access.init()).key).client

    async def start(queue: str, *names: str) -> Worker:
        key = (await admin.access.create("-".join(names), "worker", queues=[queue])).key
        return await site.start(pool(site, *names, key=key), release="1", queues=[queue])

    await admit(admin, site.app(), "1")
    await start("mail", "mail")
    await start("video", "video")
    await admin.apps.promote("shop", "1")
    assert {*await site.during(5)} == {"mail", "video"}
    await start("video", "video", "payouts")
    with pytest.raises(AccessDenied, match="the schedule payouts"):
        await admin.apps.promote("shop", "1", accept=["unserved:payouts"])


async def test_the_command_with_a_pool_at_zero(
    site: Site, capsys: pytest.CaptureFixture[str]
) -> None:
    async def check(line: str, exit_code: int, text: str) -> None:
        argv = ["apps", "promote", *line.split(), "--nodes", site.url, "--no-json"]
        result = await asyncio.to_thread(main, argv)
        assert text in "".join(capsys.readouterr())
        assert result == exit_code

    app = pool(site, "mail", "video")
    await admit(site.client, app, "1")
    await check("shop 7", 1, "has no release '7'")
    await site.start(app, queues=["mail"])
    await check("shop 1 --wait 5s", 1, "The live workers have no release")
    await site.start(app, release="1", queues=["mail"])
    await check("shop 1 --wait 0", 1, "--accept unserved:video")
    await check("shop 1 --accept unserved:video", 0, "+ schedule video\nRelease 1 of shop is cur")
