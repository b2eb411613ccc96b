"""Tests what a node still knows after a restart that replays no log."""

import asyncio

import pytest
from region_site import Site, until

from quorate import Scheduler, Worker
from quorate.node import Node


async def restart_from_snapshot(site: Site, node: Node, *, damages: bool = False) -> Node:
    await node.raft.consensus.snapshot_now()
    await node.stop()
    if damages:
        (file,) = (node.settings.data / "snapshots").glob("derived-*")
        file.write_bytes(file.read_bytes()[:-20])
    return await site.run(node.settings)


@pytest.mark.parametrize("damages", [False, True])
async def test_an_alert_keeps_its_count_of_failures(
    site: Site, caplog: pytest.LogCaptureFixture, damages: bool
) -> None:
    node = await site.start("")
    app = Scheduler(node.settings.http, name="shop")

    @app.task(max_retries=0)
    async def nightly() -> None:
        raise ValueError

    await site.client.alerts.set("failing", "failures", 3, task="*")
    for night in (1, 2, 3):
        async with Worker(app):
            await nightly.submit()
            await until(lambda: node.raft.state.totals.failed == night)  # noqa: B023
        await asyncio.sleep(10)
        assert len(node.raft.state.tables.incidents.open) == (night == 3 and not damages)
        node = await restart_from_snapshot(site, node, damages=damages)
    assert ("alerts count from zero again" in caplog.text) == damages
    assert len([*(node.settings.data / "snapshots").glob("derived-*")]) == 1
    await app.close()


async def test_why_blames_no_other_jobs_for_a_pause_that_the_node_has_forgotten(site: Site) -> None:
    node = await site.start("")
    async with Worker(nodes=node.settings.http):
        await site.client.queues.pause("default")
        job = await site.client.submit("simulate")
        await asyncio.sleep(10)
        await site.client.queues.resume("default")
        await job.result(60)
    assert "was paused until" in (await site.client.jobs.why(job.id)).explanation
    await restart_from_snapshot(site, node)
    assert "the cause of the wait is unknown" in (await site.client.jobs.why(job.id)).explanation
