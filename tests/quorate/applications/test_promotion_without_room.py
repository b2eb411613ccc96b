"""A full cluster accepts the release that drains it, and a refused promotion changes nothing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from cluster.actors.storage import room_gate
from cluster.vitals import memory as kernel
from cluster.vitals.budgets import MIB, DiskUse
from quorate import QuorateError, Scheduler
from quorate.node import Node, Settings
from quorate.testing import free_port
from tests.quorate.application_site import Site
from tests.quorate.applications.pipeline_steps import admit, replace_workers, roll_out


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    http = f"127.0.0.1:{free_port()}"
    raft = f"127.0.0.1:{free_port()}"
    async with Node(Settings(http=http, listen=raft, data=tmp_path, fsync=False)) as started:
        await started.ready()
        yield started


@pytest.fixture
async def site(node: Node) -> AsyncIterator[Site]:
    async with AsyncExitStack() as stack:
        found = Site(f"http://{node.settings.http}", stack)
        yield found
        for worker in [*found.workers]:
            await found.stop(worker)


def fill(node: Node, resource: str, patch: pytest.MonkeyPatch) -> None:
    if resource == "memory":
        node.vitals.memory.limit = 100 * MIB
        patch.setattr(kernel, "used_bytes", lambda bound: 98 * MIB)
        node.vitals.check()
    else:
        node.budgets.disk = DiskUse(4000 * MIB, 0, journal=16 * MIB, reserve=200 * MIB)
        patch.setattr(node.budgets, "measure", lambda: node.budgets.disk)
        node.account._update_disk_share()


def pools(site: Site, *names: str) -> list[Scheduler]:
    apps = [site.app() for _ in names]
    for app, name in zip(apps, names, strict=True):
        app.cron("0 3 1 7 *", id=name)(site.task(app, name, name, queue=name))
    return apps


async def running_schedules(site: Site) -> set[str]:
    return {each.schedule_id async for each in site.client.schedules.iterate() if not each.paused}


@pytest.mark.parametrize("resource", ["memory", "disk"])
async def test_a_full_cluster_promotes_and_rolls_back(
    site: Site, node: Node, resource: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await roll_out(site, "1", *pools(site, "mail"))
    await site.client.submit("video", "backlog", queue="video")
    fill(node, resource, monkeypatch)
    with pytest.raises(QuorateError) as refused:
        await site.client.submit("video", queue="video")
    assert refused.value.code == f"{resource}_full"

    await roll_out(site, "2", *pools(site, "mail", "video"))
    await asyncio.sleep(1)
    assert site.ran == [("video", "backlog")]
    assert await running_schedules(site) == {"mail", "video"}

    await replace_workers(site, "1", *pools(site, "mail"))
    await site.client.apps.promote("shop", "1", timeout=0, accept=["absent:video"])
    await site.client.apps.retire("shop", "2")
    assert await site.release() == "1"
    assert await running_schedules(site) == {"mail"}


@pytest.mark.parametrize("names", [["video"], ["mail", "video"]], ids=["one pool", "two pools"])
async def test_a_promotion_is_refused_while_definitions_fill_the_memory(
    site: Site, node: Node, names: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    await roll_out(site, "1", *pools(site, "mail"))
    new = pools(site, *names)
    await admit(site.client, new[0], "2")
    await replace_workers(site, "2", *new)
    with monkeypatch.context() as patch:
        patch.setattr(room_gate, "DRAINING_SHARE", 0)
        fill(node, "memory", monkeypatch)
        with pytest.raises(QuorateError, match="nothing was applied") as refused:
            await site.client.apps.promote("shop", "2", timeout=0)
    assert refused.value.code == "memory_full"
    assert await site.release() == "1"
    assert await running_schedules(site) == {"mail"}

    await site.client.apps.promote("shop", "2", timeout=0)
    assert await running_schedules(site) == {*names}
