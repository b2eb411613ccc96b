"""Tests that a cluster takes writes while its nodes pause for their snapshots."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from consensus_helpers import Cluster, ListMachine, TestNode, until

from cluster.consensus import ProposalOutcome
from cluster.consensus.log.journal import ENTRY_OVERHEAD_BYTES
from cluster.consensus.public_types import PauseRisk
from cluster.consensus.read_only_views import snapshot_statuses

LOG_MEMORY_BYTES = 80_000


class PausingMachine(ListMachine):
    """Its snapshot pauses the node until the test calls `finish`."""

    node: TestNode
    risk = PauseRisk.LIKELY
    pause: asyncio.Future[None] | None = None

    def pause_risk(self) -> PauseRisk:
        return self.risk if self.pause is None else PauseRisk.PAUSED

    async def prepare_fork(self) -> None:
        self.pause = asyncio.get_running_loop().create_future()
        self.node.consensus.pause_applying(self.pause)
        await self.pause

    async def watch_fork(self) -> None:
        pass

    def finish(self) -> None:
        self.pause.set_result(None)
        self.pause = None


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    cluster = Cluster(tmp_path, 3, log_memory_bytes=LOG_MEMORY_BYTES)
    cluster.nodes = [TestNode(node.config, PausingMachine()) for node in cluster.nodes]
    for node in cluster.nodes:
        node.machine.node = node
    await cluster.start()
    await cluster.commit(b"first")
    yield cluster
    await cluster.stop()
    assert not any(node.fatal for node in cluster.nodes)


def paused(cluster: Cluster) -> list[TestNode]:
    return [node for node in cluster.nodes if node.machine.pause is not None]


def begin_snapshot(node: TestNode) -> asyncio.Future[list[object]]:
    return asyncio.gather(node.consensus.snapshot_now(), return_exceptions=True)


async def test_one_node_pauses_at_a_time_and_never_as_the_leader(cluster: Cluster) -> None:
    snapshots = asyncio.gather(*(node.consensus.snapshot_now() for node in cluster.nodes))
    for _ in cluster.nodes:
        (node,) = await until(lambda: paused(cluster))
        assert not node.consensus.is_leader_ready
        await cluster.commit(b"x" * (LOG_MEMORY_BYTES // 4))
        await asyncio.sleep(1)
        assert paused(cluster) == [node]
        statuses = snapshot_statuses((await cluster.leader()).consensus)
        assert [peer for peer, status in statuses.items() if status.is_paused] == [node.id]
        node.machine.finish()
    await snapshots
    assert len(await cluster.all_equal()) == 4


async def test_a_leader_hands_over_if_it_pauses_unexpectedly(cluster: Cluster) -> None:
    leader = await cluster.leader()
    leader.machine.risk = PauseRisk.POSSIBLE
    begin_snapshot(leader)
    await until(lambda: paused(cluster))
    assert leader.consensus.is_leader_ready
    leader.propose(b"unapplied")
    successor = await cluster.leader(but=leader)
    assert successor.machine.entries == [b"first", b"unapplied"]


async def test_a_paused_follower_forms_a_majority_for_a_small_backlog(cluster: Cluster) -> None:
    leader = await cluster.leader()
    pausing, lost = cluster.followers(leader)
    await lost.consensus.stop()
    begin_snapshot(pausing)
    await until(lambda: paused(cluster))
    await cluster.commit(b"small")
    large = leader.propose(b"x" * (LOG_MEMORY_BYTES // 4))
    await asyncio.sleep(1)
    assert not large.done()
    pausing.machine.finish()
    assert (await large)[0] is ProposalOutcome.APPLIED


async def test_a_paused_node_that_is_elected_hands_over(cluster: Cluster) -> None:
    leader = await cluster.leader()
    pausing = cluster.followers(leader)[0]
    begin_snapshot(pausing)
    await until(lambda: paused(cluster))
    await leader.consensus.transfer_leadership(pausing.id, 2_000)
    await cluster.commit(b"x")
    assert paused(cluster) == [pausing]


@pytest.mark.parametrize("cause", ["crash", "long log"])
async def test_no_node_waits_for_its_turn_for_ever(cluster: Cluster, cause: str) -> None:
    leader = await cluster.leader()
    first, second = cluster.followers(leader)
    begin_snapshot(first)
    await until(lambda: paused(cluster))
    begin_snapshot(second)
    await asyncio.sleep(1)
    assert paused(cluster) == [first]
    if cause == "crash":
        first.consensus.abort()
    else:
        for _ in range(2 * LOG_MEMORY_BYTES // ENTRY_OVERHEAD_BYTES + 1):
            leader.propose(b"x")
    await until(lambda: second in paused(cluster))
