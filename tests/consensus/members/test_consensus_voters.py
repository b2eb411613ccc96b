"""Regression tests for membership changes, mostly from seeds of the simulation."""

from collections.abc import Callable
from pathlib import Path

import pytest
from consensus_world import World

from cluster.consensus.members.current_configuration import MemberTracker
from cluster.consensus.members.member_list import initial_members, with_bound_folders
from cluster.consensus.network.mesh import MessageReceived
from cluster.consensus.network.message_format import AppendReply
from cluster.consensus.public_types import MembershipError

MakeWorld = Callable[..., World]


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MakeWorld:
    def world() -> World:
        return World(monkeypatch, tmp_path)

    return world


def test_a_joining_node_expects_its_folder_despite_an_older_member_list() -> None:
    """Seed 50003663: a lagging member refused the node, which stopped although it was expected."""
    replaced = with_bound_folders(initial_members(("n1", "n2", "n3")), {"n1": "lost"})
    roster = MemberTracker("n1", replaced, 66)
    assert roster.expects_own_folder("new", joins=True)
    assert not roster.expects_own_folder("new", joins=False)
    roster.on_appended(78, with_bound_folders(replaced, {"n1": "new"}))
    assert roster.expects_own_folder("new", joins=False)


def test_the_old_quorum_commits_its_entries_before_a_voter_is_added(make: MakeWorld) -> None:
    """Seed 50004603: both followers had an entry on disk, but the leader did not. A fourth voter
    was added in the same run, and counting the leader wrongly made it three of four."""
    world = make()
    world.win_election("b:1")
    world.acknowledge("b:1", world.journal.last_index)
    world.core.membership.add("d:1", "joining", lambda outcome, result: None)
    world.run()
    world.connect("c:1", "d:1")
    world.acknowledge("b:1", world.journal.last_index)
    world.disk.held = True
    world.core.propose(b"new", lambda outcome, result: None)
    world.run()
    last, term = world.journal.last_index, world.engine.term
    assert world.journal.durable_index < last
    committed: list[int] = []
    world.core.member_tracker.on_change = lambda: committed.append(world.engine.commit_index)
    for peer in ("b:1", "c:1", "d:1"):
        reply = AppendReply(term, 99, last + 1, False, True)
        world.network.inbox.append(MessageReceived(peer, world.network.epoch(peer), reply, b""))
    world.run()
    assert "d:1" in world.core.member_tracker.voters
    assert committed[0] == last


def test_an_addition_that_was_interrupted_can_be_repeated(make: MakeWorld) -> None:
    """A repeat gets `already_member`, so the caller can go on waiting for the promotion."""
    world = make()
    world.win_election("b:1")
    world.acknowledge("b:1", world.journal.last_index)
    world.core.membership.add("d:1", "joining", lambda outcome, result: None)
    world.run()
    world.acknowledge("b:1", world.journal.last_index)
    for node_id, code in (("d:1", "already_member"), ("e:1", "change_pending")):
        with pytest.raises(MembershipError) as caught:
            world.core.membership.add(node_id, "joining", lambda outcome, result: None)
        assert caught.value.code == code
