"""A submitted run that has not started takes the graph of the current release."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from quorate.application.manifest import manifest_of
from quorate.application.workflow_functions import Flow
from quorate.deploys.deploying import deploy
from quorate.deploys.plan import plan_deploy
from quorate.testing import local_node
from quorate.wire.applications import DeployRequest
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture


def release(site: Site, *steps: str, kind: Any = int, **options: Any) -> Flow:
    """Returns a chain of `fetch`, which takes the run's input, and further steps."""
    flow = (app := site.app(key=options.pop("key", None))).workflow("sales")

    async def fetch(order: Any) -> None:
        site.ran.append(order)

    fetch.__annotations__["order"] = kind
    last: Any = flow.task(**options)(fetch)
    for step in steps:
        if step == "gate":
            last = flow.wait(step, event="go", after=last)
        else:
            last = flow.add(site.task(app, step, step, **options), after=last, payload=None)
    return flow


async def replace_workers(site: Site, old: Flow, new: Flow) -> None:
    await site.stop(await site.start(old._app, release="v1"))
    await site.start(new._app, release="v2")


@pytest.mark.parametrize("queue", ["low", "high"])
async def test_a_run_keeps_its_input_priority_and_keys(site: Site, queue: str) -> None:
    admin = site.app(key=(await site.client.access.init()).key).client
    key = (await admin.access.create("red", "admin", tenant="red")).key
    old = release(site, key=key, queue="low")
    await replace_workers(site, old, release(site, "report", kind=float, key=key, queue=queue))
    run = await old.submit(7, priority=2, keys={"customer": "acme"})
    view = await run.wait(60)
    assert (view.status, site.ran) == ("completed", [7, "report"])
    for step in view.steps:
        job = await old._app.client.jobs.get(step.job_id)
        assert (job.priority, job.keys) == (2, {"customer": "acme"})


async def test_a_plan_passes_a_run_that_will_take_the_new_graph(site: Site) -> None:
    old, new = release(site), release(site, "report")
    await site.stop(await site.start(old._app))
    run = await old.submit(7)
    assert not (await plan_deploy(new._app, site.client)).findings
    await site.start(new._app)
    assert ((await run.wait(60)).status, site.ran) == ("completed", [7, "report"])


async def test_a_run_of_a_release_that_is_yet_to_come_keeps_its_graph(site: Site) -> None:
    old, new = release(site), release(site, "report")
    await site.start(old._app)
    run = await new.submit(7)
    assert not await site.during(5)
    await site.start(new._app)
    assert ((await run.wait(60)).status, site.ran) == ("completed", [7, "report"])


@pytest.mark.parametrize(
    ("is_deployed", "kind", "ran"),
    [(True, int, [7, "report"]), (True, str, [7]), (False, int, [7])],
)
async def test_beside_an_old_worker_only_a_deploy_moves_a_run_whose_input_fits(
    site: Site, is_deployed: bool, kind: type, ran: list[Any]
) -> None:
    old, new = release(site), release(site, "report", kind=kind)
    for name, flow in (("v1", old), ("v2", new)):
        if is_deployed:
            plan = await plan_deploy(flow._app, site.client, release=name)
            accepted = [each.id for each in plan.findings]
            await deploy(flow._app, site.client, release=name, accept=accepted)
        await site.start(flow._app, release=name)
    run = await old.submit(7)
    assert ((await run.wait(60)).status, site.ran) == ("completed", ran)


@pytest.mark.parametrize("is_accepted", [False, True])
async def test_a_started_run_waits_unless_the_deploy_has_accepted_its_loss(
    site: Site, is_accepted: bool
) -> None:
    old, new = release(site, "gate", "load"), release(site, "gate", "load", "report")
    await deploy(old._app, site.client, release="v1")
    worker = await site.start(old._app, release="v1")
    run = await old.submit(7)
    await asyncio.sleep(1)
    await deploy(new._app, site.client, release="v2", accept=["run:sales"])
    if not is_accepted:
        await site.client.apps._deploy("shop", DeployRequest(manifest_of(new._app, "v3")))
    await site.stop(worker)
    await site.start(new._app, release="v2" if is_accepted else "v3")
    await site.client.events.send("go")
    assert not await site.during(10)
    assert (await run.view()).status == ("failed" if is_accepted else "running")


async def test_an_encrypted_tenant_is_planned_and_moved_without_plain_text(tmp_path: Path) -> None:
    (keys := tmp_path / "keys").write_text(f"{'ab' * 32}\nred={'cd' * 32}\n")
    node = local_node(encryption_key_file=keys, data=tmp_path / "data")
    async with node as url, AsyncExitStack() as stack:
        site = Site(url, stack)
        admin = site.app(key=(await site.client.access.init()).key).client
        key = (await admin.access.create("red", "admin", tenant="red")).key
        await admin.transport.json("PUT", "/v1/tenants/red/encryption", {})
        old, unfit = release(site, kind=str, key=key), release(site, key=key)
        new, client = release(site, "report", kind=str | None, key=key), old._app.client
        await deploy(old._app, client, release="v1")
        await client.schedules.put("daily", "sales.fetch", payload="classified", every="1d")
        follow_up = {"name": "sales.fetch", "payload": {"order": "classified"}}
        await client.transport.json("POST", "/v1/jobs", {"name": "other", "on_success": follow_up})
        affected = (await plan_deploy(unfit._app, client)).affected
        assert ["got `str`" in each.problem for each in affected] == [True, True]

        run = await old.submit("classified")
        await deploy(new._app, client, release="v2")
        worker = await site.start(new._app, release="v2")
        assert ((await run.wait(60)).status, site.ran) == ("completed", ["classified", "report"])
        await site.stop(worker)
    assert not files_with(tmp_path, b"classified") and files_with(tmp_path, b"sales.fetch")


def files_with(folder: Path, text: bytes) -> list[Path]:
    return [each for each in folder.rglob("*") if each.is_file() and text in each.read_bytes()]
