"""Tests the graceful shutdown of nodes, under load and all at once, and the debug bundle."""

import asyncio
import json
import signal
import tarfile
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from tests.e2e.conftest import FLAGS, TASKS, insist, quorate

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]

CLIENTS = 4


@pytest.mark.counts_work
async def test_nodes_exit_cleanly_on_sigterm_and_lose_no_job(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    await cluster.worker("w1", TASKS, slots=50)
    stop, ids = asyncio.Event(), list[str]()

    async def submit() -> None:
        while not stop.is_set():
            ids.append((await client.submit("quick", "x")).id)

    clients = [asyncio.create_task(submit()) for _ in range(CLIENTS)]
    leader = await cluster.leader()
    before = len(ids)

    async def loaded() -> bool:
        return len(ids) >= before + 100

    await cluster.until(loaded, "load")
    assert await leader.stop() == 0, leader.log_text()
    assert "handed leadership to" in leader.log_text()
    before = len(ids)
    await cluster.until(loaded, "load at the next leader")
    manifest = await bundle(cluster, tmp_path / "bundle.tar.gz")
    answered = {node["url"]: node["answered"] for node in manifest["nodes"]}
    assert answered == {node.url: node is not leader for node in cluster.nodes}
    stop.set()
    await asyncio.gather(*clients)
    assert len(set(ids)) == len(ids)
    assert (await cluster.finished(90))["completed"] == len(ids)
    await leader.start()
    await cluster.ready()
    codes = await asyncio.gather(*(node.stop() for node in cluster.nodes))
    assert codes == [0, 0, 0]


@pytest.mark.parametrize("flags", [[*FLAGS, "--unready-seconds", "600"]], ids=["unready"])
async def test_a_stopping_node_is_unready_but_still_serves(cluster: LocalCluster) -> None:
    leader = await cluster.leader()
    leader.signal(signal.SIGTERM)

    async def unready() -> bool:
        status, answer = await cluster.request("GET", "/readyz", leader)
        return status == 503 and "is stopping" in answer["detail"]

    await cluster.until(unready, "the end of being ready")
    assert (await insist(cluster, "POST", "/v1/jobs", leader, json={"name": "quick"}))[0] == 201
    # The delay above outlasts the test. With a short delay, the node then exits by itself.
    await leader.kill()
    leader.argv += ["--unready-seconds", "0.2"]
    await cluster.start_nodes()
    assert await leader.stop() == 0


async def bundle(cluster: LocalCluster, target: Path) -> dict:
    """Collects a debug bundle through a single node's address, and returns its manifest."""
    alive = next(node for node in cluster.nodes if node.is_running)
    await quorate("debug", "bundle", str(target), "--nodes", alive.url)
    with tarfile.open(target) as tar:
        part = tar.extractfile("quorate-debug/bundle.json")
        assert part is not None
        return json.loads(part.read())
