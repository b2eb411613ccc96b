"""Tests a leader that is refused by a lagging member, which does not know the leader's folder."""

from pathlib import Path

import pytest
from consensus_world import World

from cluster.consensus.network.mesh import RefusedByPeer


def test_a_leader_whose_folder_a_member_doubts_hands_over_to_another_node(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A member that missed the entries which bind a new folder accepts only a leader it knows."""
    world = World(monkeypatch, tmp_path)
    world.win_election("b:1")
    for peer in ("b:1", "c:1"):
        world.acknowledge(peer, world.journal.last_index)

    def refuse_and_wait(seconds: float) -> str | None:
        world.network.inbox.append(RefusedByPeer("c:1", "folder_in_doubt"))
        world.run()
        world.pass_time(seconds)
        world.acknowledge("b:1", world.journal.last_index)
        return world.core.doubts.transfer_target()

    assert refuse_and_wait(0.1) is None  # the member may learn of the folder soon
    assert refuse_and_wait(0.5) == "b:1"
    assert refuse_and_wait(0.1) is None  # a transfer is not retried at once
    assert not world.fatal


def test_a_reply_ends_a_members_doubt(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    world = World(monkeypatch, tmp_path)
    world.win_election("b:1")
    world.network.inbox.append(RefusedByPeer("c:1", "folder_in_doubt"))
    world.run()
    world.pass_time(0.6)
    for peer in ("b:1", "c:1"):
        world.acknowledge(peer, world.journal.last_index)
    assert world.core.doubts.transfer_target() is None
