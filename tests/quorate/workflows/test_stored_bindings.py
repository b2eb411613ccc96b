"""A run keeps the bindings and the input with which it was submitted."""

import asyncio
from contextlib import AsyncExitStack
from decimal import Decimal
from typing import Any

import pytest
from msgspec import Raw, json

from quorate import Conflict, Scheduler
from quorate.application.manifest import manifest_of
from quorate.application.workflow_functions import Flow
from quorate.clients.resources.workflows import Run
from quorate.deploys.plan import plan_deploy
from quorate.testing import local_node
from quorate.wire.applications import AnnounceRequest
from tests.quorate.application_site import Site, site
from tests.quorate.workflows.earlier_bindings import STEPS_OF_0_8, declare

__all__ = ["site"]  # a fixture


async def announce_as_0_8(site: Site) -> None:
    app = site.app()
    declare(app)
    manifest = manifest_of(app, "old")
    definition = {"name": "etl", "steps": STEPS_OF_0_8}
    manifest.workflows["etl"].definition = Raw(json.encode(definition))
    await site.client.apps._announce("shop", AnnounceRequest(manifest))


@pytest.mark.parametrize("is_announced", [True, False])
async def test_a_stored_run_continues_with_its_bindings(site: Site, is_announced: bool) -> None:
    if is_announced:
        await announce_as_0_8(site)
    first, *others = STEPS_OF_0_8
    stored = await site.client.workflows.submit("etl", [{**first, "payload": 2}, *others])
    old = Run(site.client.workflows, stored.id)
    await old.mark("rate", output=2)
    flow = declare(site.app())
    await site.start(flow._app, release="new")
    new = await flow.submit(2)
    await site.client.events.send("go")
    assert await new.result(60) == {"reduce": [[{"price": 10, "rate": 3}, 2]], "ship": "at once"}
    view = await old.wait(60)
    assert (view.status, view.step("ship").status) == ("completed", "skipped")
    assert view.step("reduce").output["completed"] == 1
    items = site.client.jobs.iterate(tag=view.step("reduce").output["tag"])
    assert [job.output async for job in items] == [[10, 3]]


async def test_the_plan_names_the_steps_whose_bindings_change(site: Site) -> None:
    await announce_as_0_8(site)
    await site.client.workflows.submit("etl", STEPS_OF_0_8)
    flow = declare(site.app())
    plan = await plan_deploy(flow._app, site.client, release="new")
    assert [each.id for each in plan.findings] == ["bindings:etl"] * 2
    assert "step reduce receives converted now, and converted (list)" in plan.findings[1].text


def with_reader(app: Scheduler, annotation: Any) -> Flow:
    flow = app.workflow("etl")

    @flow.task(each=[1])
    async def parse(number): ...

    @flow.task(after=flow.wait("go", event="go", after=parse))
    async def report(parse: annotation): ...

    return flow


async def test_a_summary_does_not_reach_code_that_has_dropped_its_annotation(site: Site) -> None:
    old = with_reader(site.app(), dict)
    worker = await site.start(old._app, release="1")
    run = await old.submit()
    await asyncio.sleep(1)
    await site.stop(worker)
    new = with_reader(site.app(), Any)
    plan = await plan_deploy(new._app, site.client, release="2")
    assert [each.ids for each in plan.affected] == [[run.id]]


def cleanup(site: Site, mark: str, key: str | None = None, *, is_extended: bool = False) -> Flow:
    flow = site.app(key=key).workflow("cleanup")

    @flow.task
    async def find(folder: str):
        return [folder]

    @flow.task(each=find)
    async def shrink(path, dry_run=False):
        site.ran.append((mark, "shrink", dry_run))

    @flow.task(each=["eu"], after=shrink)
    async def purge(region, dry_run=False):
        site.ran.append((mark, "purge", dry_run))

    @flow.task
    async def delete(purge, folder, dry_run=False):
        site.ran.append((mark, folder, dry_run))

    @flow.task(after=delete)
    async def done(): ...

    if mark == "new":
        flow.wait("pause", 1, after=done)
    if is_extended:

        @flow.task
        async def drop(delete, dry_run=False):
            site.ran.append((mark, "drop", dry_run))

    return flow


@pytest.mark.parametrize("how", ["rerun", "unstarted"])
async def test_the_current_graph_gets_the_input_of_the_run(site: Site, how: str) -> None:
    old, new = cleanup(site, "old"), cleanup(site, "new")
    worker = await site.start(old._app, release="1")
    if how == "unstarted":
        await site.stop(worker)
    run = await old.submit("/x", dry_run=True)
    if how == "rerun":
        await run.result(60)
        await site.stop(worker)
    site.ran.clear()
    await site.start(new._app, release="2")
    if how == "rerun":
        await run.rerun("find")
    assert (await run.wait(60)).graph_version == new.version
    assert site.ran == [("new", name, True) for name in ("shrink", "purge", "/x")]


async def test_the_input_of_an_encrypted_tenant_survives_a_rerun() -> None:
    node = local_node(encryption_key=f"{'ab' * 32} red={'cd' * 32}")
    async with node as url, AsyncExitStack() as stack:
        site = Site(url, stack)
        access = site.app(key=(await site.client.access.init()).key).client.access
        key = (await access.create("red", "admin", tenant="red")).key
        await access.encrypt("red")
        old, new = cleanup(site, "old", key), cleanup(site, "new", key)
        worker = await site.start(old._app, release="1")
        run = await old.submit("/x", dry_run=True)
        await run.result(60)
        await site.stop(worker)
        worker = await site.start(new._app, release="2")
        await run.rerun("find")
        await run.result(60)
        await site.stop(worker)
        assert site.ran[3:] == [("new", name, True) for name in ("shrink", "purge", "/x")]


async def test_a_new_step_does_not_run_without_an_input_that_it_names(site: Site) -> None:
    old = cleanup(site, "old")
    worker = await site.start(old._app, release="1")
    run = await old.submit("/x", dry_run=True)
    await run.result(60)
    await site.stop(worker)
    new = cleanup(site, "new", is_extended=True)
    await site.start(new._app, release="2")
    with pytest.raises(Conflict, match="Step drop of the current graph needs an input"):
        await run.rerun("find")
    await run.rerun("find", graph=new.definition({"folder": "/x", "dry_run": True}))
    await run.result(60)
    assert ("new", "drop", True) in site.ran


def priced(site: Site, kind: Any) -> Flow:
    flow = site.app().workflow("prices")
    go = flow.wait("go", event="go")

    @flow.task(after=go)
    async def price() -> kind:
        return kind("1.5")

    @flow.task
    async def show(price, unit=""):
        site.ran.append((price, unit))

    return flow


async def test_a_run_waits_for_code_whose_sources_have_its_types(site: Site) -> None:
    old, new = priced(site, str), priced(site, Decimal)
    await site.stop(await site.start(old._app, release="1"))
    stored = await old.submit(unit="$")
    plan = await plan_deploy(new._app, site.client, release="2")
    assert [each.ids for each in plan.affected] == [[stored.id]]
    await site.start(new._app, release="2")
    run = await new.submit(unit="€")
    await site.client.events.send("go")
    await run.result(60)
    assert site.ran == [(Decimal("1.5"), "€")]


async def test_a_lone_body_gets_the_payload_of_the_event(site: Site) -> None:
    app = site.app()

    @app.on("paid")
    @app.task
    async def book(body):
        site.ran.append(body)

    await site.start(app)
    await site.client.events.send("paid", 5)
    await asyncio.sleep(1)
    assert site.ran == [5]


async def test_a_stored_run_enters_an_included_workflow_without_a_note(site: Site) -> None:
    app = site.app()
    flow, inner = app.workflow("outer"), app.workflow("inner")

    @flow.task
    async def price() -> Decimal:
        return Decimal("1.5")

    @inner.task
    async def show(value):
        return repr(value)

    flow.include(inner, after=price)
    steps = flow.definition()
    del steps[1]["workflow"][0]["payload"]
    stored = await site.client.workflows.submit("outer", steps)
    await site.start(app)
    assert await Run(site.client.workflows, stored.id).result(60) == "'1.5'"
    assert await (await flow.submit()).result(60) == "Decimal('1.5')"
