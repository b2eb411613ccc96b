"""Tests that a node without a leader logs a warning that names the unreachable voters."""

import asyncio

import pytest
from actor_rig import Rig, virtual

from cluster.actors.maintenance.missing_leader_logging import (
    GRACE_S,
    REPEAT_WARNING_S,
    LeaderMonitor,
)
from cluster.consensus import PeerStatus, Role
from cluster.raft_state import RaftState


def watched() -> tuple[Rig, LeaderMonitor]:
    rig = Rig()
    rig.log.others = [
        PeerStatus("b", True, {}, 0, 0.0),
        PeerStatus("c", False, {}, 0, None),
    ]
    watch = LeaderMonitor(rig.raft)
    watch.start()
    return rig, watch


@virtual
async def test_a_short_election_logs_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    rig, watch = watched()
    await asyncio.sleep(GRACE_S / 2)
    rig.log.become(Role.LEADER)
    await asyncio.sleep(2 * REPEAT_WARNING_S)
    assert (caplog.messages, watch.leaderless_s()) == ([], 0.0)


@virtual
async def test_a_long_leaderless_period_and_its_end_are_logged(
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
async def test_a_node_that_is_not_a_member_logs_how_to_add_it(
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
async def test_leadership_lost_to_a_blocked_event_loop_logs_the_cause(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig, stood_s = Rig(), 0.4
    watch = LeaderMonitor(rig.raft, lambda: stood_s, election_min_ms=300)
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


@virtual
async def test_the_warning_says_why_a_voter_was_refused(caplog: pytest.LogCaptureFixture) -> None:
    rig, _ = watched()
    rig.log.others[1] = PeerStatus("c", False, {}, 0, None, refusal="its release is too old")
    await asyncio.sleep(GRACE_S + 0.1)
    assert caplog.messages[0].endswith("not connected: c (its release is too old)")
