"""Tests that finished jobs and their results survive the death of all nodes, and that a new or
damaged node fetches them from its peers."""

from pathlib import Path

import pytest

from chaos.live.processes import NODE, LocalCluster, NodeChild, loopback_places
from quorate import Client, JobRequest
from tests.e2e.conftest import FLAGS, TASKS
from tests.e2e.fork_client import PROGRAMS
from tests.e2e.history_checks import BATCH, PAYLOAD, TEXT, digest_of, is_complete
from tests.nightly import size

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

# Each half writes more than the journal that nodes keep for lagging peers, which is 32 MiB in the
# full run. Once a snapshot covers the first half, a node that joins gets that snapshot instead of
# the log.
JOBS = size(400, 2_000)
PROGRAM = NODE if JOBS == 2_000 else PROGRAMS / "short_journal_node.py"


async def test_finished_jobs_survive_snapshots_and_the_death_of_all_nodes(tmp_path: Path) -> None:
    flags = [*FLAGS, "--snapshot-journal-mb", str(size(2, 8))]
    cluster = LocalCluster(tmp_path, flags=flags, program=PROGRAM)
    async with cluster, Client(cluster.urls) as client:
        await cluster.worker("w1", TASKS, slots=100)
        ids = await run_half(cluster, client)
        half_index = (await cluster.get("/v1/cluster", await cluster.leader()))["commit_index"]
        ids += await run_half(cluster, client)
        assert (await client.stats())["jobs_by_status"]["completed"] == JOBS

        async def all_have_snapshots() -> bool:
            states = [await cluster.get("/v1/cluster", node) for node in cluster.nodes]
            return all(state["consensus"]["snapshot_index"] > half_index for state in states)

        await cluster.until(all_have_snapshots, "a snapshot with the first half on each node")
        await cluster.kill_all_nodes()
        await cluster.start_nodes()
        assert (await client.stats())["jobs_by_status"]["completed"] == JOBS
        # Every node has the whole history, not only the leader.
        for node in cluster.nodes:
            await cluster.until(lambda node=node: is_complete(cluster, node), "the replay", 90)
        digests = {node.raft: await digest_of(cluster, node, ids) for node in cluster.nodes}
        assert len(set(digests.values())) == 1, digests
        for job_id in ids[:: JOBS // 40]:
            view = await client.jobs.get(job_id)
            assert (view.status, view.output, view.attempt) == ("completed", TEXT, 1)

        # A new node and a node with a damaged file both fetch the history from the others.
        leader = await cluster.leader()
        damaged = next(node for node in cluster.nodes if node is not leader)
        await damaged.kill()
        file = damaged.data / "history.sqlite"
        file.with_name("history.sqlite-wal").unlink(missing_ok=True)
        file.write_bytes(b"\0rust" * 100_000)
        peers = [node.raft for node in cluster.nodes]
        flags = [*flags, "--history-fetch-mb-per-second", "100"]
        joined = NodeChild(4, loopback_places(1)[0], peers, cluster.folder, [*flags, "--join"], {})
        cluster.nodes.append(joined)
        await damaged.start()
        await joined.start()
        await client.members.add(joined.raft)
        for node in (damaged, joined):
            await cluster.until(lambda node=node: is_complete(cluster, node), "the history", 90)
            assert await digest_of(cluster, node, ids) == digests[damaged.raft]
            shown = await cluster.get("/v1/cluster/history", node)
            assert shown["rows_fetched"] > 0, "nothing was fetched: the test is void"
            assert shown["pieces_refused"] == 0
        assert len(list(damaged.data.glob("history.sqlite.damaged-*[0-9]"))) == 1
        assert "is set aside" in damaged.log_text()


async def run_half(cluster: LocalCluster, client: Client) -> list[str]:
    """Runs half of the jobs to their end."""
    ids: list[str] = []
    for _ in range(JOBS // 2 // BATCH):
        jobs = [JobRequest(name="quick", payload=PAYLOAD) for _ in range(BATCH)]
        ids += [handle.id for handle in await client.submit_many(jobs)]
    await cluster.finished(90)
    return ids
