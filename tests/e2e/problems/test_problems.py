"""Each problem, caused on real processes, is listed within a minute and ends with its cause."""

import asyncio
import json
import signal
from pathlib import Path

import pytest
from aiohttp import ClientSession

from chaos.live.processes import Child, LocalCluster
from quorate import Client
from quorate.wire.problems import ProblemView
from quorate.wire.tenants import Quotas
from tests.e2e.conftest import insist, make_leader, quorate, submitting

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(400)]

APP = "tests.e2e.problems.problem_tasks:app"
MINUTE_S = 60


async def appears(client: Client, kind: str, text: str = "") -> ProblemView:
    async with asyncio.timeout(MINUTE_S):
        while True:
            for each in await client.problems.list():
                if each.kind == kind and text in each.text:
                    return each
            await asyncio.sleep(0.5)


async def all_end(client: Client) -> None:
    for _ in range(2 * MINUTE_S):
        if not (problems := await client.problems.list()):
            return
        await asyncio.sleep(1)
    pytest.fail(f"still listed: {problems}")


async def start(cluster: LocalCluster, release: str, *flags: str, **env: str) -> Child:
    return await cluster.worker(f"shop-{release}", APP, 2, ["--release", release, *flags], env)


async def change_leader(cluster: LocalCluster) -> None:
    leader = await cluster.leader()
    await make_leader(cluster, next(node for node in cluster.nodes if node is not leader))


async def test_a_stopped_worker_outlasts_the_leader(cluster: LocalCluster, client: Client) -> None:
    worker = await start(cluster, "1")
    await cluster.worker("healthy", APP, flags=["--release", "1"])
    worker.signal(signal.SIGSTOP)
    problem = await appears(client, "worker_frozen")
    assert problem.subject == "shop-1"
    await change_leader(cluster)
    printed = await quorate("problems", "--nodes", cluster.urls)
    assert problem.id in [json.loads(line)["id"] for line in printed.splitlines()]
    worker.signal(signal.SIGCONT)
    await all_end(client)


async def test_a_stopped_worker_whose_job_cannot_run_again(
    cluster: LocalCluster, client: Client
) -> None:
    worker = await start(cluster, "1")
    worker.signal(signal.SIGSTOP)
    await client.submit("echo", {"text": "once"}, max_retries=0)
    await appears(client, "worker_frozen")
    worker.signal(signal.SIGCONT)
    await all_end(client)


async def test_a_blocked_worker(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    await start(cluster, "1")
    await client.submit("block", {"until_file": str(tmp_path / "go")})
    assert (await appears(client, "worker_blocked")).subject == "shop-1"
    (tmp_path / "go").touch()
    await all_end(client)


async def test_a_crash_loop(cluster: LocalCluster, client: Client) -> None:
    await start(cluster, "1", "--restart")
    job = await client.submit("crash")
    assert (await appears(client, "worker_crash_loop")).subject == "shop-1"
    await job.cancel()
    await all_end(client)


async def test_stopped_definitions_and_stranded_work(cluster: LocalCluster, client: Client) -> None:
    await (await start(cluster, "1")).stop()
    await client.submit("invoice")
    await start(cluster, "2", SLIM="1")
    kinds = ("schedule_stopped", "rule_stopped", "work_stranded")
    problems = await asyncio.gather(*(appears(client, kind) for kind in kinds))
    assert [each.subject for each in problems] == ["invoices", "receipts", "invoice"]
    await start(cluster, "3")
    await all_end(client)


async def test_a_pin_that_holds_back_a_release(cluster: LocalCluster, client: Client) -> None:
    await start(cluster, "1")
    await client.apps.pin("shop")
    await start(cluster, "2")
    fix = (await appears(client, "release_held_back")).fix.split("`")[1]
    await quorate(*fix.split()[1:], "--nodes", cluster.urls)
    await all_end(client)


async def test_missing_nodes(cluster: LocalCluster, client: Client) -> None:
    leader = await cluster.leader()
    first, second = (node for node in cluster.nodes if node is not leader)
    first.signal(signal.SIGSTOP)
    assert (await appears(client, "node_missing")).subject == first.raft
    first.signal(signal.SIGCONT)
    await all_end(client)
    await first.kill()
    assert (await appears(client, "node_missing")).subject == first.raft
    await leader.kill()
    assert "no_leader" in await quorate("problems", "--nodes", second.url)
    await cluster.start_nodes()
    await all_end(client)


@pytest.mark.parametrize("leads", [True, False])
async def test_a_saturated_node(cluster: LocalCluster, client: Client, leads: bool) -> None:
    leader = await cluster.leader()
    node = next(each for each in cluster.nodes if (each is leader) == leads)
    jobs = [{"name": "echo", "delay_seconds": 3600}] * 500
    await insist(cluster, "POST", "/v1/jobs/batch", leader, json=jobs)
    key = (await client.access.init()).key
    headers = {"Authorization": f"Bearer {key}"}
    url = f"{node.url}/v1/jobs?limit=100&status=pending&consistency=stale"
    async with Client(cluster.urls, key=key) as admin, ClientSession(headers=headers) as session:
        kind = "leader_saturated" if leads else "node_warning"
        listed = asyncio.ensure_future(appears(admin, kind, "saturated"))

        async def read_on() -> None:
            while not listed.done():
                async with session.get(url) as answer:
                    await answer.read()

        await asyncio.gather(listed, *(read_on() for _ in range(4)))
        assert listed.result().subject == node.raft
        await all_end(admin)


async def test_a_quota_that_refuses(cluster: LocalCluster, client: Client) -> None:
    async with Client(cluster.urls, key=(await client.access.init()).key) as admin:
        key = (await admin.access.create("web", "admin", tenant="red")).key
        await admin.access.set_quotas("red", Quotas(submissions_per_minute=1))
        job = {"name": "echo", "delay_seconds": 3600}
        headers = {"Authorization": f"Bearer {key}"}
        for _ in range(3):
            status, _ = await insist(cluster, "POST", "/v1/jobs", json=job, headers=headers)
        assert status == 429
        async with Client(cluster.urls, key=key) as tenant:
            assert (await appears(tenant, "quota_exceeded")).subject == "red"
        await admin.access.set_quotas("red", Quotas())
        await all_end(admin)


@pytest.mark.parametrize("uses_deploy", [True, False])
async def test_a_healthy_cluster_has_no_problem_in_a_deploy_and_a_leader_change(
    cluster: LocalCluster, client: Client, uses_deploy: bool
) -> None:
    async def roll_out(release: str) -> Child:
        if uses_deploy:
            await quorate("apps", "deploy", APP, "--release", release, "--nodes", cluster.urls)
        return await start(cluster, release)

    async def watch() -> None:
        while True:
            assert await client.problems.list() == []
            await asyncio.sleep(0.2)

    first = await roll_out("1")
    await all_end(client)
    async with asyncio.TaskGroup() as group, submitting(client, "echo", pause_s=0.2) as ids:
        watching = group.create_task(watch())
        second = await roll_out("2")
        await first.stop()
        await change_leader(cluster)
        await second.stop()  # This deploy leaves a gap without workers.
        await roll_out("3")
        await asyncio.sleep(40)  # longer than every grace period
        watching.cancel()
    assert (await client.jobs.get(ids[len(ids) // 2])).status == "completed"
