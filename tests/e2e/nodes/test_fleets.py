"""Tests that workers and clients keep working after all nodes are replaced and the leader dies."""

import asyncio

import pytest

from chaos.live.processes import LocalCluster, NodeChild
from quorate import Client, SyncClient
from tests.e2e.new_members import newcomer

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

QUEUES = ("stream", "poll")  # Each has one worker, which uses the protocol of that name.


async def run_a_job_on_each_worker(client: Client) -> None:
    for queue in QUEUES:
        handle = await client.submit("simulate", {"execution_time_ms": 1}, queue=queue)
        assert (await handle.wait(60)).status == "completed"


async def replace_all(cluster: LocalCluster, *address_lists: list[str]) -> list[NodeChild]:
    """Replaces the nodes one by one, through an operator's client. A client needs about a second to
    discover a member, and a fast machine replaces all three in less. So an old node stops only when
    each of the clients' `address_lists` has its successor, and no worker is stalled."""
    first = list(cluster.nodes)
    for old in first:
        heir = await newcomer(cluster)
        async with Client([node.url for node in cluster.nodes if node.is_running]) as operator:
            await operator.members.replace(old.raft, heir.raft)

        async def is_discovered(url: str = heir.url) -> bool:
            return all(url in addresses for addresses in address_lists)

        await cluster.until(is_discovered, f"the clients to discover {heir.name}")
        async with Client(heir.url) as operator:
            await run_a_job_on_each_worker(operator)
        await old.stop()
    return cluster.nodes[len(first) :]


async def test_workers_and_clients_survive_the_replacement_of_all_their_configured_nodes(
    cluster: LocalCluster, client: Client
) -> None:
    for protocol in QUEUES:
        await cluster.worker(protocol, flags=["--protocol", protocol, "--queues", protocol])
    blocking = SyncClient(cluster.urls)
    try:
        await client.stats()
        await asyncio.to_thread(blocking.stats)
        new = await replace_all(cluster, client.transport.nodes, blocking.transport.nodes)
        leader = await cluster.leader()
        assert leader in new
        await leader.kill()
        await run_a_job_on_each_worker(client)
        assert (await asyncio.to_thread(blocking.stats))["jobs_by_status"]["completed"] == 8
    finally:
        await asyncio.to_thread(blocking.close)
