"""Tests that Raft's fast path (short runs) gives the same results as a full run of the core."""

import random
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from stepped_simulation import Net

from cluster.consensus import raft_protocol as core_module
from cluster.consensus.members import data_folder_identity, incarnation
from cluster.consensus.raft_protocol import RaftCore
from cluster.consensus.replication.replicator import ANNOUNCE_AFTER_S, PAUSE_S, RECENT_COMMITS

STEPS = 400
PAIRS = ("ab", "ba", "ac", "ca", "bc", "cb")


class Story:
    """A seeded sequence of random events, so that two networks can receive the same events."""

    def __init__(self, net: Net, seed: int) -> None:
        self._net, self._rng = net, random.Random(seed)
        self._entries = 0
        self._woken: dict[RaftCore, None] = {}
        for node in net.nodes.values():
            node.core._wake = partial(self._woken.setdefault, node.core)

    def step(self) -> object:
        """Runs one random event, and returns the nodes' states and the messages in flight."""
        self._happen()
        while self._woken:
            self._woken.popitem()[0].run()
        nodes = [
            (node.role, node.term, node.log, node.commit, list(node.applied))
            for node in self._net.nodes.values()
        ]
        return nodes, [self._net.waiting(pair) for pair in PAIRS]

    def _happen(self) -> None:
        net, rng = self._net, self._rng
        chance, pair, letter = rng.random(), rng.choice(PAIRS), rng.choice("abc")
        node = net[letter]
        if chance < 0.6:
            if net.waiting(pair):
                net.deliver(pair)
        elif chance < 0.8:
            self._entries += 1
            node.core.propose(b"%d" % self._entries, lambda outcome, result: None)
        elif chance < 0.95:
            node.disk.finish()
        elif chance < 0.97:
            node.core.run()
        elif chance < 0.98:
            net.now += 0.05
            self._woken |= dict.fromkeys(each.core for each in net.nodes.values())  # timers fire
        elif chance < 0.99:
            node.campaign()
        else:
            net.disconnect(f"{pair[0]}:1", f"{pair[1]}:1")
            net.connect(f"{pair[0]}:1", f"{pair[1]}:1")


@pytest.mark.parametrize("seed", range(20))
def test_short_runs_give_the_same_results_as_full_runs(
    seed: int, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    try_fast_path, short = RaftCore.try_fast_path, 0

    def counted(core: RaftCore) -> bool:
        nonlocal short
        is_short = try_fast_path(core)
        short += is_short
        return is_short

    monkeypatch.setattr(incarnation, "random_bytes", bytes)  # Messages contain these random tokens.
    monkeypatch.setattr(RaftCore, "try_fast_path", counted)
    monkeypatch.setattr(core_module, "DEFERRED_ENTRIES_MAX", 0)  # It changes when entries apply.
    told = []
    for folder in ("short", "whole"):
        monkeypatch.setattr(data_folder_identity, "random_bytes", random.Random(seed).randbytes)
        net = Net(monkeypatch, tmp_path / folder, binds_folders=True)
        net.elect("a")
        story = Story(net, seed)
        told.append([story.step() for _ in range(STEPS)])
        monkeypatch.setattr(RaftCore, "try_fast_path", lambda core: False)
        monkeypatch.setattr(RaftCore, "note", lambda core, event: False)
    assert short > STEPS / 10
    for step, (one, other) in enumerate(zip(*told, strict=True)):
        assert one == other, f"after step {step}"


def stream(net: Net, count: int, size: int = 1) -> list[bytes]:
    """The leader `a` commits entries with follower `b`. Each append carries the commit index of
    the one before, and the leader's announcements are lost."""
    entries = [b"%0*d" % (size, number) for number in range(count)]
    leader = net["a"].core
    leader.announcer._later = lambda work, delay_s: None
    for entry in entries:
        leader.propose(entry, lambda outcome, result: None)
        net["a"].disk.finish()
        net.deliver("ab")
        net["b"].disk.finish()
        net.deliver("ba")
    assert net["a"].applied[-count:] == entries
    return entries


@pytest.fixture
def net(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Net:
    net = Net(monkeypatch, tmp_path, binds_folders=True)
    net.elect("a")
    for node in net.nodes.values():
        node.core.run()
    return net


def test_a_busy_follower_applies_later_and_does_not_appear_to_lag(net: Net) -> None:
    follower = net["b"]
    entries = stream(net, 10)
    assert follower.applied == []
    assert follower.core.known_commit_index() == follower.core.engine.applied_index
    net["a"].core.replicator.send(heartbeat=False, announce=True)
    net.deliver("ab")
    assert follower.applied == entries
    assert follower.core.known_commit_index() == net["a"].commit


def test_frequent_commits_are_announced_only_when_they_pause(net: Net) -> None:
    leader = net["a"].core
    timers = []
    leader.announcer._later = lambda work, delay_s: timers.append((work, delay_s))

    def commit() -> None:
        leader.propose(b"x", lambda outcome, result: None)
        net.flow()

    for _ in range(RECENT_COMMITS):
        commit()
        work, delay_s = timers.pop()
        work()
        net.flow()
    assert delay_s == PAUSE_S
    commit()
    commit()
    timers.pop()[0]()
    assert not net.waiting("ab")
    timers.pop()[0]()
    net.flow()
    assert net["b"].applied == net["a"].applied
    assert not timers
    net.pass_time(RECENT_COMMITS * PAUSE_S)
    commit()
    assert timers.pop()[1] == ANNOUNCE_AFTER_S


def test_a_follower_that_cannot_store_entries_appears_to_lag(net: Net) -> None:
    """Otherwise it would trust its own API keys, although the missing entries may change them."""
    follower, leader = net["b"].core, net["a"].core
    follower.append_handler.space = Mock(is_full=True)
    leader.announcer._later = lambda work, delay_s: None
    for entry in (b"1", b"2"):
        leader.propose(entry, lambda outcome, result: None)
        net["a"].disk.finish()
        net.deliver("ab")
        net.deliver("ac")
        net["c"].disk.finish()
        net.deliver("ca")
    assert follower._deferred_until
    assert follower.known_commit_index() == net["a"].commit - 1 > follower.engine.applied_index


def test_a_follower_defers_only_for_a_short_time(net: Net) -> None:
    entries = stream(net, 5)
    net.now += max(core_module.DEFERRED_S)
    stream(net, 1)
    assert net["b"].applied == entries


def test_a_follower_defers_only_a_limited_number_of_entries(net: Net) -> None:
    count = 3 * core_module.DEFERRED_ENTRIES_MAX
    stream(net, count)
    assert len(net["b"].applied) >= count - 1 - core_module.DEFERRED_ENTRIES_MAX


def test_a_follower_applies_large_entries_at_once(net: Net) -> None:
    entries = stream(net, 3, core_module.DEFERRED_BYTES_MAX)
    assert net["b"].applied == entries[:-1]


def test_a_full_run_applies_what_was_deferred(net: Net) -> None:
    entries = stream(net, 5)
    net["b"].core.run()
    assert net["b"].applied == entries[:-1]
