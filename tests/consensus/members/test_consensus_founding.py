"""Empty nodes found a cluster only after every peer has answered that it never had a leader."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from itertools import permutations
from pathlib import Path

import pytest
from consensus_helpers import SMALL, Cluster, TestNode, until

from cluster.consensus.read_only_views import awaited_founders, founding_warnings
from cluster.consensus.snapshots.restored_data_folder import bootstrap, create_data_folder

NO_ELECTIONS = {"election_min_ms": 600_000, "election_max_ms": 700_000}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Three stopped nodes with empty folders."""
    cluster = Cluster(tmp_path, 3, **SMALL)
    yield cluster
    await cluster.stop()


async def start_all(cluster: Cluster) -> None:
    for position in range(3):
        await cluster.restart(position)


async def wipe(cluster: Cluster, position: int) -> TestNode:
    node = cluster.nodes[position]
    await node.consensus.stop()
    shutil.rmtree(node.config.data_dir)
    return await cluster.restart(position)


async def assert_waiting(nodes: list[TestNode], awaited: TestNode) -> None:
    await asyncio.sleep(10)
    for node in nodes:
        assert (node.consensus.term, node.fatal) == (0, [])
        assert awaited_founders(node.consensus) == [awaited.id]


@pytest.mark.parametrize("order", [*permutations(range(3))])
async def test_a_majority_waits_for_the_last_founder(cluster: Cluster, order: list[int]) -> None:
    early = [await cluster.restart(position) for position in order[:2]]
    await assert_waiting(early, cluster.nodes[order[2]])
    await cluster.restart(order[2])
    await cluster.commit(b"first")
    assert await cluster.all_equal() == [b"first"]
    assert not any(awaited_founders(node.consensus) for node in cluster.nodes)


async def test_a_founder_that_restarts_still_waits(cluster: Cluster) -> None:
    for _ in range(2):
        early = [await cluster.restart(position) for position in (0, 1)]
        await assert_waiting(early, cluster.nodes[2])
    await cluster.restart(2)
    await cluster.leader()


async def test_two_wiped_members_wait_for_the_third_and_are_refused(cluster: Cluster) -> None:
    await start_all(cluster)
    await cluster.commit(b"acknowledged")
    await cluster.all_equal()
    survivor = cluster.nodes[2].consensus
    await until(lambda: all(member.folder for member in survivor.members().members))
    await cluster.commit(b"after the bindings")
    await cluster.all_equal()
    await survivor.snapshot_now()
    await cluster.stop()
    wiped = [await wipe(cluster, position) for position in (0, 1)]
    await assert_waiting(wiped, cluster.nodes[2])

    third = await cluster.restart(2)
    await until(lambda: all(node.fatal for node in wiped))
    assert not third.fatal
    assert third.machine.entries == [b"acknowledged", b"after the bindings"]


async def test_a_founder_that_answered_and_left_joins_later(cluster: Cluster) -> None:
    timeouts = {name: getattr(cluster.nodes[2].config, name) for name in NO_ELECTIONS}
    early = [await cluster.restart(position) for position in (0, 1)]
    late = await cluster.restart(2, **NO_ELECTIONS)
    for node in early:
        node.consensus._core.election.campaigns_from = float("inf")
    await until(lambda: not any(awaited_founders(node.consensus) for node in early))
    await late.consensus.stop()
    for node in early:
        node.consensus._core.election.campaigns_from = 0
    await cluster.commit(b"first")
    leader = await cluster.leader()
    assert "never joined" in founding_warnings(leader.consensus)[0].text

    # The late founder's vote is needed, although it cannot ask the leader, which is down.
    await leader.consensus.stop()
    late = await cluster.restart(2, **timeouts)
    await until(lambda: late.machine.entries == [b"first"])


async def test_a_waiting_node_does_not_vote_for_an_empty_node(cluster: Cluster) -> None:
    """The candidate may have an outdated answer, or run a release that asks nobody."""
    candidate, voter = [await cluster.restart(position) for position in (0, 1)]
    candidate.consensus._core.election.awaits_founders = lambda: False
    await assert_waiting([voter], cluster.nodes[2])
    assert candidate.consensus.leader_id is None


async def test_a_peer_with_another_secret_has_not_answered(cluster: Cluster) -> None:
    early = [await cluster.restart(position) for position in (0, 1)]
    await assert_waiting(early, await cluster.restart(2, cluster_secret="another secret"))


def restore(node: TestNode) -> None:
    config, chunks = node.config, node.machine.snapshot()
    with create_data_folder(config.data_dir, node.id) as folder:
        secret = config.cluster_secret
        bootstrap(
            folder, node.id, config.peers, secret, index=50, term=3, origin=b"x", chunks=chunks
        )


async def test_empty_nodes_found_no_cluster_beside_a_restored_peer(cluster: Cluster) -> None:
    restore(cluster.nodes[2])
    await start_all(cluster)
    await assert_waiting(cluster.nodes[:2], cluster.nodes[2])


async def test_a_restored_majority_waits_for_nobody(cluster: Cluster) -> None:
    for position in (0, 1):
        restore(cluster.nodes[position])
        await cluster.restart(position)
    await cluster.leader()
