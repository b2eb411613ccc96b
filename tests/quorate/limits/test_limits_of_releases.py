"""A declared limit holds while its code runs: through canaries, promotions and rollbacks."""

import asyncio
from contextlib import AsyncExitStack
from itertools import pairwise
from typing import Any

import pytest
from msgspec import Raw, json

from quorate import Client, Scheduler
from quorate.application.manifest import manifest_of
from quorate.application.task_defaults import manifest_options
from quorate.clients.payloads import encode_payload
from quorate.testing import simulated
from quorate.wire.applications import DeployRequest, VersionRequest
from tests.quorate.application_site import Site, site
from tests.quorate.applications.pipeline_steps import admit, roll_out
from tests.quorate.limits.limited_service import (
    BY_CUSTOMER,
    Service,
    calling,
    finish,
    peak_of,
    submit,
)

__all__ = ["site"]  # a fixture

ON_EACH_SUBJECT = pytest.mark.parametrize("on", ["task", "key", "value"])
UNLIMITED = 8  # the number of jobs that `peak_of` submits


def limited(app: Scheduler, service: Service, on: str, **limit: Any) -> Scheduler:
    calling(app, service, keys=BY_CUSTOMER, **(limit if on == "task" else {}))
    if on != "task" and any(limit.values()):
        app.limit("customer", "c1" if on == "value" else None, **limit)
    return app


async def start_canary(site: Site, release: str, app: Scheduler) -> None:
    await admit(site.client, app, release)
    await site.start(app, release=release)


@pytest.mark.in_ci
@ON_EACH_SUBJECT
@pytest.mark.parametrize(("old", "new"), [(None, 1), (1, None), (4, 2), (2, 4)])
async def test_the_lower_concurrency_holds_through_a_rollout_and_its_rollback(
    site: Site, on: str, old: int | None, new: int | None
) -> None:
    service, apps = Service(), site.client.apps
    lower = min(old or UNLIMITED, new or UNLIMITED)
    await roll_out(site, "1", limited(site.app(), service, on, concurrency=old))
    await admit(site.client, app := limited(site.app(), service, on, concurrency=new), "2")
    assert await peak_of(site, service) == (old or UNLIMITED)
    await site.start(app, release="2")
    assert await peak_of(site, service) == lower
    await apps.promote("shop", "2", timeout=0)
    assert await peak_of(site, service) == lower
    await apps.promote("shop", "1", timeout=0)
    assert await peak_of(site, service) == lower
    await apps.retire("shop", "2")
    assert await peak_of(site, service) == (old or UNLIMITED)


@ON_EACH_SUBJECT
async def test_the_current_limit_holds_without_its_workers(site: Site, on: str) -> None:
    service = Service()
    await roll_out(site, "1", limited(site.app(), service, on, concurrency=2))
    await start_canary(site, "2", limited(site.app(), service, on))
    await site.stop(site.workers[0])
    assert await peak_of(site, service) == 2


@ON_EACH_SUBJECT
async def test_without_deploys_a_removed_limit_ends_with_its_last_worker(
    site: Site, on: str
) -> None:
    service = Service()
    old = await site.start(limited(site.app(), service, on, concurrency=2), release="1")
    await site.start(limited(site.app(), service, on), release="2")
    assert await peak_of(site, service) == 2
    assert await site.release() == "2"
    await site.stop(old)
    assert await peak_of(site, service) == UNLIMITED


@pytest.mark.parametrize("on", ["task", "key"])
async def test_why_and_promote_name_the_release_of_each_field(site: Site, on: str) -> None:
    service = Service()
    subject = "task send" if on == "task" else "key customer"
    await roll_out(site, "1", limited(site.app(), service, on, concurrency=1, rate="100/s"))
    await start_canary(site, "2", limited(site.app(), service, on, concurrency=4, rate="1/5s"))
    promotion = await site.client.apps.promote("shop", "2", timeout=0)
    assert promotion.notes == [
        f"Release 1 limits the {subject} to the concurrency 1. That applies until its workers "
        "have stopped, or until `quorate apps retire shop 1`."
    ]
    jobs = await submit(site.client, 3)
    await asyncio.sleep(2)
    why = str(await site.client.jobs.why(jobs[-1].id))
    assert "(in the code of shop, release 2) has a rate limit of 1/5s" in why
    await finish(jobs)
    await start_canary(site, "3", limited(site.app(), service, on))
    await site.client.apps.promote("shop", "3", timeout=0)
    await site.client.apps.retire("shop", "2")
    jobs = await submit(site.client, 3)
    await asyncio.sleep(0.5)
    assert "(in the code of shop, release 1) has" in str(await site.client.jobs.why(jobs[-1].id))


@ON_EACH_SUBJECT
async def test_the_slower_rate_and_the_smaller_burst_both_hold(site: Site, on: str) -> None:
    service = Service()
    await roll_out(site, "1", limited(site.app(), service, on, rate="6/m", burst=6))
    await start_canary(site, "2", limited(site.app(), service, on, rate="1/s", burst=2))
    await finish(await submit(site.client, 5))
    assert [round(b - a) for a, b in pairwise(service.starts)] == [0, 10, 10, 10]


async def test_a_value_has_the_lowest_of_what_each_release_gives_it(site: Site) -> None:
    service = Service()
    old = limited(site.app(), service, "key", concurrency=2)
    old.limit("customer", "c1", concurrency=6)
    new = limited(site.app(), service, "key", concurrency=4)
    new.limit("customer", "c2", concurrency=1)
    await roll_out(site, "1", old)
    await start_canary(site, "2", new)
    await finish(await submit(site.client, 21, customers=["c1", "c2", "c3"]))
    assert [service.peak[f"shop c{n}"] for n in (1, 2, 3)] == [4, 1, 2]


async def test_a_breaker_and_an_adaptive_limit_of_either_release_apply(site: Site) -> None:
    service = Service()
    old = calling(site.app(), service, concurrency=9, adaptive=True, breaker=5)
    await roll_out(site, "1", old)
    new = calling(site.app(), service, concurrency=4, breaker=2, probe_seconds=5)
    await start_canary(site, "2", new)
    [view] = (await site.client.task_names.get("send")).declared_limits
    assert (view.concurrency, view.adaptive, view.breaker, view.probe_seconds) == (4, True, 2, 30)


@pytest.mark.parametrize("on", ["task", "key"])
async def test_an_override_wins_over_every_release(site: Site, on: str) -> None:
    service = Service()
    await roll_out(site, "1", limited(site.app(), service, on, concurrency=1))
    await start_canary(site, "2", limited(site.app(), service, on, concurrency=2))
    if on == "task":
        await site.client.task_names.change("send", concurrency=5)
    else:
        await site.client.limits.set("customer", concurrency=5)
    assert (await site.client.apps.promote("shop", "2", timeout=0)).notes == []
    assert await peak_of(site, service) == 5


@ON_EACH_SUBJECT
async def test_a_retired_release_limits_only_the_tasks_that_it_alone_runs(
    site: Site, on: str
) -> None:
    service = Service()
    old, new = (
        calling(site.app(), service, "both", task="export", keys=BY_CUSTOMER) for _ in range(2)
    )
    await roll_out(site, "1", old)
    await start_canary(site, "2", limited(new, service, on, concurrency=2))
    await site.client.apps.retire("shop", "2")
    assert await peak_of(site, service, keys={"customer": "c1"}) == 2
    assert await peak_of(site, service, "both", task="export") == UNLIMITED


async def test_a_tenants_canary_limits_only_that_tenant(site: Site) -> None:
    service = Service()
    clients = {}
    async with Client(site.url, key=(await site.client.access.init()).key) as admin:
        for tenant, limit in (("red", 1), ("blue", None)):
            key = (await admin.access.create(tenant, "admin", tenant=tenant)).key
            for release, concurrency in (("1", 4), ("2", limit)):
                app = calling(site.app(key=key), service, tenant, concurrency=concurrency)
                await admit(app.client, app, release)
                await site.start(app, release=release)
                if release == "1":
                    await app.client.apps.promote("shop", release, timeout=0)
            clients[tenant] = app.client
    await finish([job for each in clients.values() for job in await submit(each, 6)])
    assert [service.peak[each] for each in clients] == [1, 4]
    [note] = (await clients["red"].apps.promote("shop", "1", timeout=0)).notes
    assert note.startswith("Release 2 limits the task send to the concurrency 1.")
    assert note.endswith("`quorate apps retire shop 2`.")


@pytest.mark.parametrize("on", ["task", "key"])
async def test_a_canarys_limit_holds_through_a_change_of_leader(on: str) -> None:
    service = Service()
    async with (
        simulated(base := Scheduler(name="base"), nodes=3) as world,
        AsyncExitStack() as stack,
    ):
        site = Site(base.nodes, stack)
        await asyncio.sleep(5)
        await roll_out(site, "1", limited(site.app(), service, on))
        await start_canary(site, "2", limited(site.app(), service, on, concurrency=2))
        for worker in site.workers:
            stack.push_async_callback(site.stop, worker)
        jobs = await submit(site.client, 20)
        await asyncio.sleep(2.5)
        world.kill_leader()
        await finish(jobs)
    assert service.peak["shop"] == 2


async def test_key_limits_are_stored_once(site: Site) -> None:
    app = site.with_tasks(*(f"task{n}" for n in range(1_000)))
    for n in range(100):
        app.limit("customer", f"customer-{n}", concurrency=1)
    assert json.encode(manifest_of(app, "1")).count(b"customer-99") == 1
    await site.client.apps._deploy("shop", DeployRequest(manifest_of(app, "1")))
    assert len(await site.client.limits.list()) == 100
    assert "customer-99" not in str(await site.client.task_names.get("task0"))


async def test_pools_that_share_a_task_are_promoted_with_the_key_limits_of_both(
    site: Site,
) -> None:
    pools = [site.with_tasks("a", "shared"), site.with_tasks("shared", "z")]
    for pool, own in zip(pools, ("one", "two"), strict=True):
        pool.limit("api", concurrency=3)
        pool.limit("api", own, concurrency=1)
    await roll_out(site, "1", *pools)
    for worker in [*site.workers]:
        await site.stop(worker)
    assert [each.value for each in await site.client.limits.list()] == [None, "one", "two"]


async def test_a_worker_with_other_key_limits_than_were_deployed_is_reported(site: Site) -> None:
    deployed = limited(site.app(), Service(), "key", concurrency=1)
    await site.client.apps._deploy("shop", DeployRequest(manifest_of(deployed, "1")))
    await site.start(limited(site.app(), Service(), "key", concurrency=2), release="1")
    await asyncio.sleep(45)
    assert "in the limit of key customer" in str(
        await site.client.transport.json("GET", "/v1/problems")
    )


async def test_code_keeps_the_version_in_which_each_task_repeats_the_key_limits(site: Site) -> None:
    app = calling(site.with_tasks("export", "zip"), Service(), concurrency=2, timeout=5)
    app.limit("customer", concurrency=1)
    repeating = manifest_of(app, None)  # as 0.7.0 sends it
    for name, task in repeating.tasks.items():
        task.options = Raw(encode_payload(manifest_options(app.tasks[name], with_key_limits=True)))
    await site.client.apps._deploy("shop", DeployRequest(repeating))
    plan = await site.client.apps._plan("shop", VersionRequest(manifest_of(app, None)))
    assert (plan.version, plan.changes) == (plan.current, [])
