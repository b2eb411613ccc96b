"""Tests, on three nodes, that a replica never serves a state which the others do not have."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from region_site import until

from cluster.actors.maintenance.divergence_check import VERDICT_FILE
from cluster.consensus import ConsensusConfig, Role
from cluster.consensus.public_types import ReadError
from cluster.machine.apply import Strictness
from cluster.machine.commands import CancelJobs
from cluster.machine.reducers.registry import REDUCERS
from cluster.machine.state import State
from cluster.services.nodes.health import failing_checks, node_warnings
from cluster.startup.consensus_settings import consensus_config
from quorate import Client, QuorateError
from quorate.node import Node, Settings
from quorate.testing import free_port


class Trio:
    """Three nodes with one job, which is due tomorrow."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self.nodes = [
            Node(
                Settings(
                    http=f"127.0.0.1:{free_port()}",
                    listen=own,
                    peers=tuple(each for each in addresses if each != own),
                    data=folder / str(number),
                    fsync=False,
                    drain_seconds=0.1,
                )
            )
            for number, own in enumerate(addresses)
        ]
        self.client = Client([node.settings.http for node in self.nodes], retry_seconds=60)
        self._patch = patch

    async def start(self) -> None:
        await asyncio.gather(*(node.start() for node in self.nodes))
        self.job_id = (await self.client.submit("report", delay=86_400)).id
        await until(lambda: all(node.raft.state.tables.jobs for node in self.nodes))

    @property
    def leader(self) -> Node:
        return next(node for node in self.nodes if node.raft.is_leader)

    @property
    def followers(self) -> list[Node]:
        return [node for node in self.nodes if not node.raft.is_leader]

    async def restart(self, node: Node) -> Node:
        await node.stop()
        new = self.nodes[self.nodes.index(node)] = Node(node.settings)
        await new.start()
        return new

    async def cancel_with_error_on(self, node: Node, error: Exception) -> None:
        """Cancels the job. The reducer raises `error` on one node, once."""
        reducer, errors = REDUCERS[CancelJobs], [error]

        def faulty(state: State, *arguments: Any) -> Any:
            if errors and state is node.raft.state:
                raise errors.pop()
            return reducer(state, *arguments)

        self._patch.setattr(Strictness, "raise_bugs", False)
        self._patch.setitem(REDUCERS, CancelJobs, faulty)
        await self.client.jobs.cancel(self.job_id)
        await until(lambda: not errors)

    async def diverge(self, node: Node) -> None:
        await self.cancel_with_error_on(node, KeyError("a bug that only one node meets"))
        await until(lambda: "not_diverged" in failing_checks(node.parts))

    async def job_status(self) -> str:
        return (await self.client.jobs.get(self.job_id)).status


@pytest.fixture
async def trio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Trio]:
    def without_trailing_log(*arguments: Any) -> ConsensusConfig:
        return replace(consensus_config(*arguments), trailing_bytes=0)

    monkeypatch.setattr("cluster.node.consensus_config", without_trailing_log)
    made = Trio(tmp_path, monkeypatch)
    await made.start()
    yield made
    await made.client.close()
    await asyncio.gather(*(node.stop() for node in made.nodes))


def note_leadership(node: Node) -> list[bool]:
    changes: list[bool] = []
    node.raft.on_leadership(changes.append)
    return changes


@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("error", [ImportError("x"), OSError(24, "x"), MemoryError()], ids=repr)
async def test_a_local_error_stops_the_node_and_a_restart_repairs_it(
    trio: Trio, error: Exception, role: str
) -> None:
    node = trio.leader if role == "leader" else trio.followers[0]
    await trio.cancel_with_error_on(node, error)
    failure = await node.ended() or ""
    assert type(error).__name__ in failure
    assert "restart this node" in failure
    node = await trio.restart(node)
    await until(lambda: len({each.raft.state.digest for each in trio.nodes}) == 1)
    assert (len(node.raft.state.tables.jobs), node.raft.state.totals.cancelled) == (0, 1)


async def test_only_the_diverged_node_of_a_quiet_cluster_becomes_unready(trio: Trio) -> None:
    node = trio.followers[0]
    await trio.diverge(node)
    assert any("differs from that of a majority" in each for each in node_warnings(node.parts))
    with pytest.raises(ReadError, match="differs"):
        await node.raft.read_index(1_000)
    others = [each for each in trio.nodes if each is not node]
    await until(lambda: all(each.parts.clocks.divergence_check.warnings() for each in others))
    assert [failing_checks(each.parts) for each in others] == ["", ""]


async def test_a_diverged_leader_hands_over(trio: Trio) -> None:
    node = trio.leader
    with pytest.raises(QuorateError):  # Only the leader refuses the command.
        await trio.diverge(node)
    await until(lambda: node.raft.has_diverged)
    assert not node.raft.is_leader
    await until(lambda: any(each.raft.is_leader for each in trio.nodes))
    assert trio.leader is not node
    assert await trio.job_status() == "cancelled"


async def test_a_diverged_node_returns_a_leadership_that_it_is_given(trio: Trio) -> None:
    node = trio.followers[0]
    await trio.diverge(node)
    changes = note_leadership(node)
    assert await trio.leader.raft.transfer(node.raft.node_id) == node.raft.node_id
    assert await trio.job_status() == "cancelled"
    assert changes == []


async def test_the_cluster_survives_if_only_the_diverged_node_has_the_latest_entries(
    trio: Trio,
) -> None:
    node, lagging = trio.followers
    leader = trio.leader
    await trio.diverge(node)
    changes = note_leadership(node)
    await lagging.stop()
    latest = await trio.client.submit("latest")
    leader.raft.leave_at_once()
    lagging = await trio.restart(lagging)
    await until(lambda: lagging.raft.is_leader)
    assert [job.id for job in lagging.raft.state.tables.jobs.values()] == [int(latest.id)]
    assert changes == []


async def test_a_diverged_node_gives_its_snapshot_to_nobody(trio: Trio) -> None:
    node, lagging = trio.followers
    leader = trio.leader
    await trio.diverge(node)
    await lagging.stop()
    for _ in range(20):
        await trio.client.submit("latest")
    await until(lambda: node.raft.applied_index == leader.raft.applied_index)
    await node.raft.consensus.snapshot_now()
    leader.raft.leave_at_once()
    lagging = await trio.restart(lagging)
    await until(lambda: node.raft.consensus.role is Role.LEADER)
    await asyncio.sleep(20)
    assert len(lagging.raft.state.tables.jobs) == 0


async def test_no_node_steps_back_if_no_majority_agrees(trio: Trio) -> None:
    for number, node in enumerate(trio.nodes):
        node.raft.state.digest += number
    await trio.client.submit("probe")
    checks = [node.parts.clocks.divergence_check for node in trio.nodes]
    await until(lambda: [check.diverged_count for check in checks] == [2, 2, 2])
    await asyncio.sleep(20)
    assert [failing_checks(node.parts) for node in trio.nodes] == ["", "", ""]


async def test_the_problems_name_only_the_diverged_follower(trio: Trio) -> None:
    node = trio.followers[0]
    await trio.diverge(node)
    await until(lambda: trio.leader.clocks.divergence_check.diverged_count)
    await asyncio.sleep(2)
    (found,) = await trio.client.problems.list()
    assert (found.severity, found.kind) == ("critical", "node_diverged")
    assert found.subject == node.raft.node_id


@pytest.mark.parametrize("verdict", ["intact", "empty"])
async def test_a_diverged_node_is_unready_from_the_moment_of_its_restart(
    trio: Trio, verdict: str
) -> None:
    node = trio.followers[0]
    await trio.diverge(node)
    await node.raft.consensus.snapshot_now()  # The wrong state outlasts the restart.
    if verdict == "empty":
        (node.settings.data / VERDICT_FILE).write_text("")
    node = await trio.restart(node)
    assert "not_diverged" in failing_checks(node.parts)
    await trio.client.submit("probe")
    await asyncio.sleep(15)
    assert "not_diverged" in failing_checks(node.parts)


async def test_a_restarted_node_that_compares_equal_is_ready_for_good(trio: Trio) -> None:
    node = trio.followers[0]
    await trio.diverge(node)
    node = await trio.restart(node)  # The replay of the log does not meet the fault again.
    assert node.raft.has_diverged
    await until(lambda: not failing_checks(node.parts))
    assert not (await trio.restart(node)).raft.has_diverged
