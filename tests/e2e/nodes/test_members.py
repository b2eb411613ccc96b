"""Tests adding, removing and replacing members of a real cluster under load."""

import pytest

from chaos.live.processes import LocalCluster, NodeChild, free_ports
from quorate import Client, QuorateError
from tests.e2e.conftest import insist, submitting
from tests.e2e.new_members import newcomer

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


async def standings(client: Client) -> dict[str, str]:
    return {m.id: m.standing for m in await client.members.list(consistency="linearizable")}


async def reads_all(node: NodeChild, ids: list[str]) -> bool:
    async with Client(node.url, consistency="linearizable") as alone:
        items = await alone.jobs.status_many(ids[-400:])
    return all(item.ok for item in items)


@pytest.mark.counts_work
async def test_a_member_is_added_and_the_leader_is_removed_under_load(
    cluster: LocalCluster, client: Client
) -> None:
    first = [node.raft for node in cluster.nodes]
    fourth = await newcomer(cluster)
    async with submitting(client, "later", delay=3600) as ids:
        await client.members.add(fourth.raft)
        voter = await client.members.wait_voting(fourth.raft)
        assert voter.connected
        leader = await cluster.leader()
        await client.members.remove(leader.raft)
        assert (await cluster.leader()) is not leader
        acknowledged = len(ids)

        async def more() -> bool:
            return len(ids) > acknowledged + 20

        await cluster.until(more, "submissions to go on")
    left = sorted({*first, fourth.raft} - {leader.raft})
    assert await standings(client) == dict.fromkeys(left, "voter")
    for node in cluster.nodes:
        if node is not leader:
            assert await reads_all(node, ids)
    await leader.stop()


@pytest.mark.counts_work
async def test_a_dead_node_is_replaced(cluster: LocalCluster, client: Client) -> None:
    leader = await cluster.leader()
    dead = next(node for node in cluster.nodes if node is not leader)
    await dead.kill()
    heir = await newcomer(cluster)
    async with submitting(client, "later", delay=3600) as ids:
        await client.members.replace(dead.raft, heir.raft)
        await client.members.replace(dead.raft, heir.raft)  # A repeat is harmless.
    alive = [node for node in cluster.nodes if node is not dead]
    assert await standings(client) == dict.fromkeys(sorted(n.raft for n in alive), "voter")
    second = next(node for node in alive if node is not heir)
    await second.kill()  # The new member votes, so two of three are still a majority.
    await cluster.until(lambda: is_writable(client), "a leader among the two")
    assert await reads_all(heir, ids)


async def is_writable(client: Client) -> bool:
    try:
        await client.submit("later", delay=3600)
    except QuorateError:
        return False
    return True


async def test_a_second_change_is_refused_meanwhile(cluster: LocalCluster, client: Client) -> None:
    absent, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    await client.members.add(absent)  # never started, so it stays joining
    status, problem = await insist(
        cluster, "POST", "/v1/cluster/members", cluster.nodes[1], json={"id": other}
    )
    assert (status, problem["code"]) == (409, "change_pending")
    assert absent in problem["detail"]
    await client.members.remove(absent)
    assert set(await standings(client)) == {node.raft for node in cluster.nodes}
