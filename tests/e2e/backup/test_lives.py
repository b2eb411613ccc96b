"""Tests that incarnations restored from one backup on the same machines fence each other off."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import LocalCluster, NodeChild
from quorate import Client
from tests.e2e.cli_commands import offline
from tests.e2e.conftest import FLAGS, insist

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

SCHEDULE = "/v1/schedules/nightly"


async def begin(cluster: LocalCluster, backup: Path, nodes: list[NodeChild]) -> None:
    """Starts a new incarnation from the backup, on the given nodes."""
    for node in nodes:
        shutil.rmtree(node.data)
    await asyncio.gather(*(offline("restore", str(backup), "--", *n.argv[2:]) for n in nodes))
    for node in nodes:
        await node.start()
    await cluster.ready()


async def submit(cluster: LocalCluster, count: int) -> None:
    for number in range(count):
        job = {"name": "nobody", "payload": number}
        assert (await insist(cluster, "POST", "/v1/jobs", json=job))[0] == 201


async def takes_the_job(cluster: LocalCluster) -> dict[str, Any]:
    """Registers a worker over HTTP and polls for the job. Returns the ids of the attempt."""
    spec = {"name": "by-hand", "slots": 1, "queues": ["*"], "tasks": ["charge"], "speaks": []}
    worker = (await insist(cluster, "POST", "/v1/workers", json=spec))[1]["worker_id"]
    path = f"/v1/workers/{worker}/poll"
    (job,) = (await insist(cluster, "POST", path, json={"max": 1, "wait": 20}))[1]["jobs"]
    return {"job": job["job_id"], "attempt": job["attempt"], "worker_id": worker}


async def change(cluster: LocalCluster, payload: str, version: str = "") -> tuple[int, Any]:
    headers = {"If-Match": version} if version else {}
    body = {"name": "quick", "schedule": "0 3 1 1 *", "payload": payload}
    return await insist(cluster, "PUT", SCHEDULE, json=body, headers=headers)


async def test_old_incarnations_reports_and_nodes_are_refused(tmp_path: Path) -> None:
    backup = tmp_path / "backup.tar"
    async with LocalCluster(tmp_path, flags=FLAGS) as cluster:
        await insist(cluster, "POST", "/v1/jobs", json={"name": "charge"})
        await change(cluster, "first")
        async with Client(cluster.urls) as client:
            await client.backups.save(backup)
        left = [await takes_the_job(cluster)]
        assert (await change(cluster, "of the lost cluster"))[1]["version"] == 2
        for nodes, count in ((cluster.nodes[:2], 12), (cluster.nodes[1:], 7)):
            await cluster.kill_all_nodes()
            await begin(cluster, backup, nodes)
            await submit(cluster, count)
            held = await takes_the_job(cluster)
            assert held["job"] == left[0]["job"]
            for old in left:
                report = {"attempt": old["attempt"], "output": "late"}
                path = f"/v1/jobs/{old['job']}/complete"
                for body in (report, {**report, "worker_id": old["worker_id"]}):
                    assert (await insist(cluster, "PUT", path, json=body))[0] == 409
            status, answer = await change(cluster, "newer")
            assert status == 200 and answer["version"] > 2
            assert (await change(cluster, "old", '"2"'))[0] == 412
            left.append(held)
        body = {"attempt": held["attempt"], "output": "done"}
        path = f"/v1/jobs/{held['job']}/complete"
        assert (await insist(cluster, "PUT", path, json=body))[0] == 204

        left_over = cluster.nodes[0]
        await left_over.start()
        assert await left_over.wait() == 70
        assert "left over from an earlier incarnation" in left_over.log_text()
        shutil.rmtree(left_over.data)
        left_over.argv.append("--join")
        await left_over.start()
        await cluster.ready()
        states = [await cluster.get("/v1/cluster", node) for node in cluster.nodes]
        assert len({state["feature_level"]["level"] for state in states}) == 1
