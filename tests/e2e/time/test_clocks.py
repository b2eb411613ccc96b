"""Tests that wrong clocks on a real cluster make nothing fire early and do not stop the cluster."""

import asyncio
import json
from collections.abc import AsyncIterator, Mapping
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import ROOT, LocalCluster, NodeChild
from quorate import Client
from tests.e2e.conftest import FLAGS, make_leader, quorate

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
PROGRAM = ROOT / "chaos" / "live" / "programs" / "faulty_node.py"


@pytest.fixture
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[LocalCluster]:
    flags = [*FLAGS, *getattr(request, "param", ())]
    async with LocalCluster(tmp_path, flags=flags, program=PROGRAM) as running:
        yield running


# Clocks that jumped together are followed after two seconds instead of five minutes.
soon_followed = pytest.mark.parametrize(
    "cluster", [("--clock-jump-wait-seconds", "2")], indirect=True, ids=["soon followed"]
)


def shift(node: NodeChild, off_ms: int) -> None:
    """From now on the node's wall clock is off by this much."""
    fresh = node.data / "clock.new"
    fresh.write_text(str(off_ms))
    fresh.replace(node.data / "clock")


async def clock_is(cluster: LocalCluster, node: NodeChild, **fields: Any) -> Mapping[str, Any]:
    """Waits until the node's clock status has these field values, and returns the status."""
    found: dict[str, Any] = {}

    async def so() -> bool:
        found.update(await cluster.get("/v1/cluster/clock", node))
        return all(found[name] == value for name, value in fields.items())

    await cluster.until(so, f"the clock of {node.name} to be {fields}")
    return found


async def metric(cluster: LocalCluster, node: NodeChild, name: str) -> float:
    _, text = await cluster.request("GET", "/metrics", node)
    [line] = [line for line in text.splitlines() if line.startswith(f"{name} ")]
    return float(line.split()[1])


@pytest.mark.parametrize("jump_ms", [HOUR_MS, -HOUR_MS], ids=["forward", "back"])
async def test_a_leader_whose_clock_jumps_is_not_followed(
    cluster: LocalCluster, client: Client, jump_ms: int
) -> None:
    worker = await cluster.worker("w", "tests.e2e.tasks:app")
    later = await client.submit("quick", "one", delay=1_800)
    leader = await cluster.leader()
    shift(leader, jump_ms)
    answer = await clock_is(cluster, leader, standing="refused")
    assert abs(answer["off_seconds"] - jump_ms / 1000) < 5
    for path in ("/v1/cluster", "/readyz?verbose"):
        assert "is being ignored" in " ".join((await cluster.get(path, leader))["warnings"])
    assert await metric(cluster, leader, "clock_refused") == 1
    assert abs(await metric(cluster, leader, "clock_jump_seconds") - jump_ms / 1000) < 5

    async def is_told() -> bool:
        return "the wall clock jumped" in leader.log_text()

    await cluster.until(is_told, "the log to tell it")
    # The cluster's time is unaffected: a job due in a second runs, and one due in 30 minutes waits.
    soon = await client.submit("quick", "two", delay=1)
    assert await soon.result(60) == "two"
    assert (await later.job()).status == "pending"
    assert (await cluster.leader()).name == leader.name
    shift(leader, 0)
    await clock_is(cluster, leader, standing="majority", off_seconds=0.0)
    assert worker.is_running


async def test_a_node_that_starts_with_a_wrong_clock_leads_with_the_majoritys_time(
    cluster: LocalCluster, client: Client
) -> None:
    await cluster.worker("w", "tests.e2e.tasks:app")
    later = await client.submit("quick", "one", delay=1_800)
    wrong = next(node for node in cluster.nodes if node.name != "n1")
    await wrong.stop()
    shift(wrong, HOUR_MS)
    await wrong.start()
    await cluster.ready()
    await clock_is(cluster, wrong, standing="refused")
    await make_leader(cluster, wrong)
    soon = await client.submit("quick", "two", delay=1)
    assert await soon.result(60) == "two"
    assert (await later.job()).status == "pending"
    assert await cluster.leader() is wrong


async def test_an_operator_can_follow_the_leaders_clock(
    cluster: LocalCluster, client: Client
) -> None:
    await cluster.worker("w", "tests.e2e.tasks:app")
    later = await client.submit("quick", "three", delay=1_800)
    leader = await cluster.leader()
    shift(leader, HOUR_MS)
    await clock_is(cluster, leader, standing="refused")

    async def both_are_known() -> bool:
        return len((await cluster.get("/v1/cluster/clock", leader))["peers"]) == 2

    await cluster.until(both_are_known, "the leader to know both other clocks")
    answer = json.loads(await quorate("cluster", "clock", "--nodes", cluster.urls))
    assert (answer["standing"], len(answer["peers"])) == ("refused", 2)
    answer = json.loads(await quorate("cluster", "clock", "--accept", "--nodes", cluster.urls))
    assert (answer["standing"], answer["node_id"]) == ("accepted", leader.raft)
    assert (await client.clock.get(consistency="leader")).standing == "accepted"
    assert await later.result(60) == "three"


def shift_all(cluster: LocalCluster, off_ms: int) -> None:
    for node in cluster.nodes:
        shift(node, off_ms)


async def next_run(client: Client) -> datetime:
    found = (await client.schedules.get("nightly", consistency="leader")).next_run
    assert found is not None
    return found


async def test_clocks_that_are_all_wrong_for_seconds_change_nothing(
    cluster: LocalCluster, client: Client
) -> None:
    await cluster.worker("w", "tests.e2e.tasks:app")
    await client.schedules.put("nightly", "quick", every="1d", payload="night")
    planned = await next_run(client)
    later = await client.submit("quick", "one", delay=1_800)
    shift_all(cluster, 3 * DAY_MS)
    for node in cluster.nodes:
        await clock_is(cluster, node, standing="refused")
    soon = await client.submit("quick", "two", delay=1)
    assert await soon.result(60) == "two"
    shift_all(cluster, 0)
    for node in cluster.nodes:
        await clock_is(cluster, node, standing="majority", off_seconds=0.0)
    assert await next_run(client) == planned
    assert (await later.job()).status == "pending"


@soon_followed
async def test_a_cluster_whose_clocks_all_jump_forward_follows_them_after_a_wait(
    cluster: LocalCluster, client: Client
) -> None:
    """As when virtual machines resume together, which looks the same as a wrong time server."""
    await cluster.worker("w", "tests.e2e.tasks:app")
    later = await client.submit("quick", "four", delay=1_800)
    shift_all(cluster, HOUR_MS)
    assert await later.result(60) == "four"
    for node in cluster.nodes:
        await clock_is(cluster, node, standing="majority")


@soon_followed
async def test_the_cluster_time_is_set_back_when_the_clocks_are_corrected(
    cluster: LocalCluster, client: Client
) -> None:
    await client.schedules.put("nightly", "quick", every="1d", payload="night")
    planned = await next_run(client)
    before = await client.submit("quick", "one", delay=1_800)
    shift_all(cluster, 3 * DAY_MS)

    async def is_planned_for(moment: datetime | None) -> bool:
        """With None, checks that the next run is later than it was first planned."""
        found = await next_run(client)
        return found == moment if moment else found > planned

    await cluster.until(lambda: is_planned_for(None), "time to run ahead")
    retried = await client.submit("quick", "two", delay=600)
    shift_all(cluster, 0)
    await cluster.until(lambda: is_planned_for(planned), "the schedule to come back")
    jobs = [await before.job(), await retried.job()]
    assert [job.status for job in jobs] == ["pending", "pending"]
    due = [job.scheduled_at for job in jobs]
    assert all(each is not None and each < planned for each in due)
    # The cluster keeps running jobs.
    await cluster.worker("w", "tests.e2e.tasks:app")
    soon = await client.submit("quick", "three", delay=1)
    assert await soon.result(60) == "three"


async def test_an_operator_sets_back_the_time_of_data_from_another_year(
    cluster: LocalCluster, client: Client
) -> None:
    """No node saw the clocks jump, because all nodes were down when they were corrected."""

    async def restart(off_ms: int) -> None:
        await asyncio.gather(*(node.stop() for node in cluster.nodes))
        shift_all(cluster, off_ms)
        await asyncio.gather(*(node.start() for node in cluster.nodes))
        await cluster.ready()

    await restart(400 * DAY_MS)
    await client.schedules.put("nightly", "quick", every="1d", payload="night")
    wrong = await next_run(client)
    await restart(0)
    shown = await client.clock.get(consistency="leader")
    assert "--correct" in " ".join(shown.warnings)
    trial = await client.clock.correct(dry_run=True)
    assert (trial.corrected, trial.schedules) == (False, 1)
    assert await next_run(client) == wrong
    answer = json.loads(await quorate("cluster", "clock", "--correct", "--nodes", cluster.urls))
    assert answer["corrected"] and answer["ahead_seconds"] > 399 * DAY_MS / 1000

    async def is_back() -> bool:
        return await next_run(client) < wrong - timedelta(days=390)

    await cluster.until(is_back, "the schedule to come back")
    await cluster.worker("w", "tests.e2e.tasks:app")
    soon = await client.submit("quick", "five", delay=1)
    assert await soon.result(60) == "five"
