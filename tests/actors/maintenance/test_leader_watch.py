"""A node that has known no leader for a while says so, with whom it reaches."""

from __future__ import annotations

import asyncio

import pytest
from actor_rig import Rig, virtual

from cluster.actors.maintenance.missing_leader_logging import GRACE_S, REPEAT_WARNING_S, LeaderWatch
from cluster.consensus import PeerStatus, Role
from cluster.raft_state import RaftState


def watched() -> tuple[Rig, LeaderWatch]:
    rig = Rig()
    rig.log.others = [
        PeerStatus("b", True, {}, 0, 0.0),
        PeerStatus("c", False, {}, 0, None),
    ]
    watch = LeaderWatch(rig.raft)
    watch.start()
    return rig, watch


@virtual
async def test_an_election_is_not_worth_a_line(caplog: pytest.LogCaptureFixture) -> None:
    rig, watch = watched()
    await asyncio.sleep(GRACE_S / 2)
    rig.log.become(Role.LEADER)
    await asyncio.sleep(2 * REPEAT_WARNING_S)
    assert (caplog.messages, watch.leaderless_s()) == ([], 0.0)


@virtual
async def test_what_lasts_is_told_with_who_is_there_and_when_it_is_over(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig, watch = watched()
    await asyncio.sleep(GRACE_S + 0.1)
    told = (
        "no leader for 3 s, so no writes are accepted: "
        "2 of 3 voters are connected, and 2 are needed; not connected: c"
    )
    assert caplog.messages == [told]
    await asyncio.sleep(REPEAT_WARNING_S)
    assert len(caplog.messages) == 2
    assert watch.leaderless_s() == pytest.approx(REPEAT_WARNING_S + GRACE_S + 0.1)
    rig.log.become(Role.LEADER)
    assert caplog.messages[2:3] == ["me is the leader, after 63.1 s without a leader"]
    rig.log.become(Role.FOLLOWER)
    watch.stop()
    await asyncio.sleep(2 * REPEAT_WARNING_S)
    assert sum("no leader for" in message for message in caplog.messages) == 2


@virtual
async def test_a_node_that_nobody_has_added_says_how(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, watch = watched()
    monkeypatch.setattr(RaftState, "voters", lambda self: ())
    await asyncio.sleep(GRACE_S + 0.1)
    watch.stop()
    assert caplog.messages[0].endswith(
        "waiting to be added to the cluster: run quorate cluster add me"
    )


@virtual
async def test_a_lead_lost_to_a_loop_that_stood_still_names_the_cause(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig, stood_s = Rig(), 0.4
    watch = LeaderWatch(rig.raft, lambda: stood_s, election_min_ms=300)
    rig.log.become(Role.LEADER)
    await asyncio.sleep(0.1)  # until its epoch is open
    rig.log.become(Role.FOLLOWER)
    (told,) = caplog.messages
    assert "its event loop stood still for 400 ms" in told and "after 300 ms" in told
    for stood, asked in ((0.01, False), (0.4, True)):
        stood_s, rig.raft.is_transferring = stood, asked
        rig.log.become(Role.LEADER)
        await asyncio.sleep(0.1)
        rig.log.become(Role.FOLLOWER)
    watch.stop()
    assert len(caplog.messages) == 1
