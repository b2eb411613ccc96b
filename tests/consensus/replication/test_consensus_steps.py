"""Tests that a slow entry is applied over several loop turns, and is never seen half-applied."""

import asyncio
import os
from collections.abc import Generator
from pathlib import Path

import pytest
from consensus_helpers import SMALL, ListMachine, TestNode, running
from consensus_world import World, command

from cluster.consensus import ProposalOutcome
from cluster.consensus.replication import applier

STEPS = 5


class SlowMachine(ListMachine):
    """Applies each entry in steps. Between the steps, its state contains a placeholder."""

    def apply_in_steps(self, entry: bytes, index: int) -> Generator[None, None, object]:
        self.entries.append(b"a part")
        try:
            for _ in range(STEPS):
                yield
        finally:
            self.entries.pop()
        return self.apply(entry, index)


@pytest.fixture(autouse=True)
def _no_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes every step use up the applier's time slice."""
    monkeypatch.setattr(applier, "SLICE_S", -1.0)


def test_the_applier_yields_between_the_steps_of_an_entry(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path, peers=(), machine=SlowMachine())
    world.run()
    world.pass_time(0.1)
    before, told = world.engine.applied_index, list[ProposalOutcome]()
    world.core.propose(b"x", lambda outcome, result: told.append(outcome))
    world.core.run()
    world.finish_disk()
    for _ in range(STEPS):
        world.core.run()
        assert world.core.applier.is_mid_entry
        assert (world.engine.applied_index, told) == (before, [])
    world.core.run()
    assert (world.engine.applied_index, told) == (before + 1, [ProposalOutcome.APPLIED])
    assert not world.core.applier.is_mid_entry
    assert world.machine.entries == [b"x"]


def test_a_pause_lets_the_current_entry_end_and_holds_the_next_back(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path, peers=(), machine=SlowMachine())
    world.run()
    world.pass_time(0.1)
    for entry in (b"x", b"y"):
        world.core.propose(entry, lambda outcome, result: None)
    world.core.run()
    world.finish_disk()
    world.core.run()
    for is_paused, applied in ((True, [b"x"]), (False, [b"x", b"y"])):
        world.core.applier.is_paused = is_paused
        for _ in range(3 * STEPS):
            world.core.run()
        assert world.machine.entries == applied


def test_a_paused_follower_acknowledges_only_what_it_has_applied(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    world = World(monkeypatch, tmp_path, term=1)
    world.connect("b:1")
    world.core.applier.pause()
    entries = [command("x", index, 1) for index in range(2, 9)]
    (reply,) = world.append("b:1", 1, (1, 0), *entries, commit=5)
    assert (reply.next_index, world.journal.last_index) == (2, 8)
    world.core.applier.resume()
    for _ in entries:
        world.run()
    (reply,) = world.append("b:1", 1, (8, 1), commit=5, seq=2)
    assert (reply.next_index, world.engine.applied_index) == (9, 5)


def test_the_applier_yields_after_a_long_entry_before_it_starts_the_next(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Otherwise a waiter would never see a consistent state during a backlog of long entries."""
    world = World(monkeypatch, tmp_path, peers=(), machine=SlowMachine())
    world.run()
    world.pass_time(0.1)
    for entry in (b"x", b"y"):
        world.core.propose(entry, lambda outcome, result: None)
    while not world.core.applier.is_mid_entry:
        world.core.run()
        world.finish_disk()
    world.finish_disk()
    assert world.core.appliable() == world.engine.applied_index + 2
    monkeypatch.setattr(applier, "SLICE_S", 60.0)
    world.core.applier.apply(world.core.appliable())
    assert world.machine.entries == [b"x"]
    world.run()
    assert world.machine.entries == [b"x", b"y"]


def test_a_failing_node_abandons_a_half_applied_entry(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Waiters for the entry are released, and the partial state never counts as consistent."""
    world = World(monkeypatch, tmp_path, peers=(), machine=SlowMachine())
    world.run()
    world.pass_time(0.1)
    world.core.propose(b"x", lambda outcome, result: None)
    world.core.run()
    world.finish_disk()
    world.core.run()
    assert world.machine.entries == [b"a part"]
    world.core.fail("the disk broke")
    assert world.machine.entries == []
    assert world.core.applier.is_mid_entry


async def test_a_snapshot_waits_for_the_whole_entry(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SMALL) as cluster:
        node = await cluster.leader()
        slow = TestNode(node.config, SlowMachine())
        await node.consensus.stop()
        cluster.nodes[0] = slow
        await slow.consensus.start()
        await cluster.commit(b"first")
        answer = slow.propose(b"second")
        while b"a part" not in slow.machine.entries:  # noqa: ASYNC110
            await asyncio.sleep(0)
        index = await slow.consensus.snapshot_now()
        assert (await answer)[0] is ProposalOutcome.APPLIED
        assert index == slow.consensus.applied_index
        await slow.consensus.stop()
        again = await cluster.restart(0)
        assert again.machine.restored == 1
        await cluster.leader()
        assert again.machine.entries == [b"first", b"second"]


@pytest.mark.real
async def test_the_core_does_not_run_during_the_fork_for_a_snapshot(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async with running(tmp_path, 1, **SMALL) as cluster:
        consensus, fork, runs = (await cluster.leader()).consensus, os.fork, list[int]()

        def fork_while_something_arrives() -> int:
            before = consensus._counters.runs
            consensus._on_network_event()
            runs.append(consensus._counters.runs - before)
            return fork()

        await cluster.commit(b"first")
        monkeypatch.setattr(os, "fork", fork_while_something_arrives)
        await consensus.snapshot_now()
        assert runs == [0]
