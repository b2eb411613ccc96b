"""Tests that no job repeats when the proxy in front of the leader's API fails."""

from dataclasses import replace
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster, free_ports, loopback_places
from quorate import Client
from tests.e2e.conftest import SHORT_TTL, TASKS
from tests.e2e.tcp_proxy import FailingProxy

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

JOBS = 8


@pytest.mark.parametrize("fault", ["drops", "answers 502"])
async def test_an_unreachable_leader_hands_over_and_no_job_repeats(
    tmp_path: Path, fault: str
) -> None:
    places = [
        replace(place, advertise_http=f"127.0.0.1:{port}")
        for place, port in zip(loopback_places(3), free_ports(3), strict=True)
    ]
    proxies = {place.raft: FailingProxy(place.advertise_http, place.http) for place in places}
    for proxy in proxies.values():
        await proxy.start()
    urls = ",".join(f"http://{proxy.address}" for proxy in proxies.values())
    env, gate = {"E2E_FOLDER": str(tmp_path)}, tmp_path / "gate"
    executions = tmp_path / "executions"
    executions.touch()
    cluster = LocalCluster(tmp_path, flags=SHORT_TTL, env=env, places=places)

    async def leader_id() -> str:
        return str((await cluster.get("/v1/cluster"))["leader_id"])

    async def all_run() -> bool:
        return len(executions.read_text().splitlines()) >= JOBS

    async def has_handed_over() -> bool:
        return await leader_id() in proxies.keys() - {old_leader}

    async with cluster, Client(cluster.urls) as client:
        for name in ("first", "second"):
            await cluster.worker(name, TASKS, slots=JOBS // 2, flags=["--nodes", urls])
        for number in range(JOBS):
            await client.submit("gated", str(gate), locks=[f"lock-{number}"] * (number % 2))
        await cluster.until(all_run, "all jobs to start")
        old_leader = await leader_id()
        proxies[old_leader].fail(fault)
        await cluster.until(has_handed_over, "the handover", 60)
        gate.touch()
        assert (await cluster.finished(60))["completed"] == JOBS
        assert len(executions.read_text().splitlines()) == JOBS
        assert not any("is lost" in node.log_text() for node in cluster.nodes)
    for proxy in proxies.values():
        proxy.fail("dies")
