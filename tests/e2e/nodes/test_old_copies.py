"""Tests a data folder that is restored from an old copy while another node is down.

A majority has then forgotten writes that it acknowledged, and only one node still has them.
"""

import shutil
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster, NodeChild
from cluster.backup import open_backup_file
from cluster.consensus.log.durable_position_file import COMMIT_MAGIC, read_durable_mark
from cluster.consensus.log.file_system_interface import OS_FILES
from quorate import Client, JobRequest
from tests.e2e.conftest import FLAGS

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]

JOBS = 200


async def submit(cluster: LocalCluster, count: int) -> None:
    async with Client(cluster.urls) as client:
        await client.submit_many([JobRequest(name="later", delay_seconds=9e6)] * count)


async def has_stored_commit(cluster: LocalCluster, node: NodeChild) -> bool:
    told = await cluster.get("/v1/cluster", node)
    return read_durable_mark(OS_FILES, node.data / "journal", COMMIT_MAGIC) >= told["commit_index"]


async def test_a_node_keeps_the_entries_that_the_majority_has_lost(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path, flags=FLAGS) as cluster:
        # `good` leads throughout. If a new term began while `away` was down, the forgetful majority
        # could begin the same term again, and two leaders of one term cannot be told apart.
        good = await cluster.leader()
        away, old = (node for node in cluster.nodes if node is not good)
        await submit(cluster, 1)
        await old.stop()
        copy = tmp_path / "copy"
        shutil.copytree(old.data, copy)
        await old.start()
        await cluster.ready()
        await away.kill()
        await submit(cluster, JOBS)
        await cluster.until(lambda: has_stored_commit(cluster, good), "a moment without work")
        for node in (good, old):
            await node.kill()
        shutil.rmtree(old.data)
        copy.rename(old.data)
        for node in (away, old):
            await node.start()
        await cluster.ready()
        await submit(cluster, 3)

        await good.start()
        assert await good.wait() == 70, "it notices"
        await good.start()
        assert await good.wait() == 1, "and changes nothing until somebody decides"
        assert f"rm {good.data}/parted" in good.log_text()

        for node in (away, old):
            await node.stop()
        (good.data / "parted").unlink()
        await good.start()
        await cluster.get("/livez", good)
        async with Client(good.url) as client:
            await client.backups.save(tmp_path / "saved.tar", consistency="stale")
    with open_backup_file(tmp_path / "saved.tar") as bundle:
        assert bundle.manifest.jobs == 1 + JOBS
