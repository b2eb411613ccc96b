"""Tests how a node compares its clock with its peers' clocks, and what it logs and reports."""

import asyncio
import logging
from typing import Any, cast

import pytest
from actor_rig import LATENCY_S, virtual

from cluster.actors.supervisor import Supervisor
from cluster.actors.time.clock_skew_monitor import (
    FRESH_MS,
    ROUND_TRIP_MS_MAX,
    SETTLE_MS,
    ClockAnswer,
    ClockSkewMonitor,
    PeerClockError,
    PeerClocks,
)
from cluster.clock import STEADY_AFTER_MS, ClockTrust, ClockVotes, GuardedClock
from cluster.consensus import ConsensusConfig, PeerStatus, Role
from cluster.consensus.members.member_list import MemberList, initial_members
from cluster.raft_state import RaftState
from quorate.testing.simulation.node_clock import SimClock
from tests.scripted_node import ScriptedLog

BOUND_MS = 10_000
HOUR_MS = 3_600_000
HOUR_S = 3_600
OWN = "tzdata 1, croniter 1"
STEADY = (ClockTrust.STEADY,)


class Others:
    """The clocks of two peers, as offsets from the true time. None means no response."""

    def __init__(self, raft: RaftState, clock: SimClock) -> None:
        self.offs_ms: dict[str, int | None] = {"b": 0, "c": 0}
        self.releases = {"b": OWN, "c": OWN}
        self.delay_s = 0.001
        self.asked: list[str] = []
        self.names: dict[str, str] = {}
        self.hosts = {"b": "", "c": ""}
        self.trust = {"b": ClockTrust.STEADY, "c": ClockTrust.STEADY}
        self.marks: dict[str, dict[str, int]] = {}
        self._clock = clock

    async def ask(self, base_url: str) -> ClockAnswer:
        peer = base_url.removeprefix("http://")
        self.asked.append(peer)
        await asyncio.sleep(self.delay_s)
        off_ms = self.offs_ms[peer]
        if off_ms is None:
            raise PeerClockError("nobody there")
        wall_ms = self._clock.now_ms() - self._clock.offset_ms + off_ms
        name = self.names.get(peer, peer)
        return ClockAnswer(
            node_id=name,
            wall_ms=wall_ms,
            now_ms=wall_ms,
            releases=self.releases[peer],
            host=self.hosts[peer],
            trust=self.trust[peer],
            marks=self.marks.get(peer, {}),
        )


class ThreeLog(ScriptedLog):
    """A log that has two other members."""

    alone = False

    def peers(self) -> list[PeerStatus]:
        ids = () if self.alone else ("b", "c")
        return [PeerStatus(i, True, {"http": i}, 0, 0.0) for i in ids]

    def members(self) -> MemberList:
        return initial_members(["me"] if self.alone else ["me", "b", "c"])


class Rig:
    """A node with its `ClockSkewMonitor`, in virtual time."""

    def __init__(self, off_ms: int = 0) -> None:
        self.machine = SimClock(asyncio.get_running_loop())
        self.machine.set_offset(off_ms)
        self.clock = GuardedClock(self.machine, BOUND_MS)
        config = ConsensusConfig("me", "me", ("b", "c"), cast(Any, "/nowhere"))
        self.raft = RaftState(config, self.clock, "me", cast(Any, self._make_log))
        self.others = Others(self.raft, self.machine)
        self.watch = ClockSkewMonitor(self.raft, self.clock, self.others.ask, OWN, "1.0", "here")
        self.group = Supervisor([self.watch], lambda actor: None)

    def _make_log(self, config: ConsensusConfig, machine: RaftState, on_role: Any) -> ThreeLog:
        self.log = ThreeLog(config, machine, on_role, LATENCY_S)
        return self.log

    async def start(self) -> None:
        self.group.start()
        await asyncio.sleep(0.2)

    async def stop(self) -> None:
        await self.group.stopped()

    def off_ms(self) -> int:
        """Returns the offset of the time that this node uses from the true time."""
        return self.clock.now_ms() - (self.machine.now_ms() - self.machine.offset_ms)

    async def leads_after_s(self) -> float:
        """Wins an election and returns the seconds until the node acts as the leader."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        led: asyncio.Future[None] = loop.create_future()
        self.raft.on_leadership(lambda leads: led.done() or led.set_result(None))
        self.log.become(Role.LEADER)
        await led
        return loop.time() - began_s


@virtual
async def test_the_others_are_asked_at_once_and_then_every_ten_seconds() -> None:
    rig = Rig()
    await rig.start()
    assert rig.watch.clock_status == "majority"
    assert sorted(rig.others.asked) == ["b", "c"]
    await asyncio.sleep(60)
    assert 10 <= len(rig.others.asked) <= 16
    await rig.stop()


@virtual
async def test_a_peer_that_does_not_answer_is_asked_again_soon() -> None:
    rig = Rig()
    rig.others.offs_ms["c"] = None
    await rig.start()
    rig.others.asked.clear()
    await asyncio.sleep(10)
    assert 8 <= rig.others.asked.count("c") <= 12
    assert rig.others.asked.count("b") <= 2
    await rig.stop()


@virtual
async def test_a_jump_is_ignored_and_logged_once_and_peers_are_asked_immediately(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig = Rig()
    await rig.start()
    rig.others.asked.clear()
    rig.machine.jump(HOUR_MS)
    await asyncio.sleep(2.5)
    assert rig.others.asked.count("b") >= 2
    assert rig.off_ms() == 0
    assert rig.watch.gauges()["clock_refused"] == 1
    assert rig.watch.gauges()["clock_jump_seconds"] == HOUR_S
    assert rig.watch.clock_status == "refused"
    [warning] = [each.text for each in rig.watch.warnings()]
    assert "+3600.0 s off and is being ignored" in warning
    errors = [r.getMessage() for r in caplog.records if r.levelno == logging.ERROR]
    assert len(errors) == 1 and "jumped by +3600.0 s: this node ignores" in errors[0]
    rig.machine.jump(-HOUR_MS)
    await asyncio.sleep(1.5)
    assert rig.watch.gauges()["clock_refused"] == 0
    assert rig.watch.warnings() == []
    assert "wall clock again, because it has returned" in caplog.records[-1].getMessage()
    await rig.stop()


@virtual
async def test_a_jump_to_the_steady_time_of_the_peers_is_followed_within_seconds() -> None:
    rig = Rig()
    rig.others.offs_ms = {"b": HOUR_MS, "c": None}
    await rig.start()
    rig.others.offs_ms = {"b": HOUR_MS, "c": HOUR_MS}
    rig.machine.jump(HOUR_MS)  # a virtual machine that was resumed, say
    assert rig.off_ms() == 0
    await asyncio.sleep(3)
    assert (rig.off_ms(), rig.watch.clock_status) == (HOUR_MS, "majority")
    await rig.stop()


def all_jump(rig: Rig, off_ms: int, trust: ClockTrust) -> None:
    """Sets the clocks of all three nodes to the same offset."""
    rig.machine.set_offset(off_ms)
    rig.others.offs_ms = {"b": off_ms, "c": off_ms}
    rig.others.trust = {"b": trust, "c": trust}


@virtual
async def test_clocks_that_jump_together_are_not_followed_at_once_and_followed_back_at_once() -> (
    None
):
    rig = Rig()
    await rig.start()
    await asyncio.sleep(STEADY_AFTER_MS / 1000)
    all_jump(rig, 72 * HOUR_MS, ClockTrust.JUMPED)
    await asyncio.sleep(STEADY_AFTER_MS / 1000 - 5)
    assert (rig.off_ms(), rig.watch.clock_status) == (0, "refused")
    rig.others.trust = {"b": ClockTrust.STEADY, "c": ClockTrust.STEADY}  # as they report by now
    await asyncio.sleep(10)
    assert (rig.off_ms(), rig.watch.clock_status) == (72 * HOUR_MS, "majority")
    all_jump(rig, 0, ClockTrust.STEADY)  # back to the time at which each clock had been steady
    await asyncio.sleep(3)
    assert (rig.off_ms(), rig.watch.clock_status) == (0, "majority")
    assert rig.watch.is_confirmed_by_peers()
    await rig.stop()


@virtual
async def test_nodes_on_one_host_count_as_one_clock() -> None:
    rig = Rig()
    rig.others.hosts = {"b": "here", "c": "here"}
    await rig.start()
    assert rig.watch.clock_status == "alone"
    all_jump(rig, HOUR_MS, ClockTrust.JUMPED)
    await asyncio.sleep(STEADY_AFTER_MS / 1000 - 5)
    assert (rig.off_ms(), rig.watch.clock_status) == (0, "refused")
    await asyncio.sleep(10)
    assert (rig.off_ms(), rig.watch.clock_status) == (HOUR_MS, "alone")
    await rig.stop()


@virtual
async def test_two_nodes_of_one_host_do_not_outvote_the_third() -> None:
    rig = Rig()
    await rig.start()
    rig.others.hosts = {"b": "there", "c": "there"}
    rig.others.offs_ms = {"b": HOUR_MS, "c": HOUR_MS}
    await asyncio.sleep(30)
    assert (rig.off_ms(), rig.watch.is_refusing) == (0, False)
    await rig.stop()


@virtual
async def test_an_unreachable_peer_with_the_same_offset_does_not_confirm_a_jump() -> None:
    rig = Rig()
    rig.others.offs_ms["c"] = HOUR_MS
    await rig.start()
    rig.others.offs_ms["c"] = None
    await asyncio.sleep(2)
    rig.machine.jump(HOUR_MS)
    await asyncio.sleep(5)
    assert (rig.off_ms(), rig.watch.clock_status) == (0, "refused")
    rig.others.offs_ms["c"] = HOUR_MS  # now two of the three nodes report this offset
    await asyncio.sleep(5)
    assert (rig.off_ms(), rig.watch.clock_status) == (HOUR_MS, "majority")
    await rig.stop()


@virtual
async def test_a_jump_that_an_operator_accepts_overrides_the_majority() -> None:
    rig = Rig()
    await rig.start()
    rig.machine.jump(HOUR_MS)
    await asyncio.sleep(2)
    assert rig.watch.accept()
    await asyncio.sleep(30)
    assert rig.off_ms() == HOUR_MS
    assert rig.watch.clock_status == "accepted"
    assert "differs from the clocks of the majority" in rig.watch.warnings()[0].text
    await rig.stop()


@virtual
async def test_skew_is_that_of_the_wall_clocks() -> None:
    rig = Rig()
    rig.others.offs_ms = {"b": 250, "c": -4_000}
    await rig.start()
    skews = rig.watch.skews_s()
    assert skews["b"] == pytest.approx(0.25, abs=0.005)
    assert skews["c"] == pytest.approx(-4, abs=0.005)
    await rig.stop()


# Leading.


@virtual
async def test_a_new_leader_whose_clock_is_vouched_for_waits_for_nothing() -> None:
    rig = Rig()
    await rig.start()
    assert await rig.leads_after_s() < 0.005
    await rig.stop()


@virtual
async def test_a_leader_that_was_wrong_from_the_start_stamps_the_majoritys_time() -> None:
    rig = Rig(off_ms=HOUR_MS)
    rig.group.start()
    assert await rig.leads_after_s() < 0.2
    true_ms = rig.machine.now_ms() - HOUR_MS
    assert true_ms - 1_000 < rig.raft.state.now_ms <= true_ms
    assert rig.watch.clock_status == "refused"
    await rig.stop()


@virtual
async def test_a_leader_that_reaches_nobodys_clock_leads_after_a_while() -> None:
    rig = Rig()
    rig.others.offs_ms = {"b": None, "c": None}
    rig.group.start()
    waited_s = await rig.leads_after_s()
    assert SETTLE_MS / 1000 <= waited_s < SETTLE_MS / 1000 + 0.1
    rig.log.become(Role.FOLLOWER)
    rig.log.become(Role.LEADER)
    await asyncio.sleep(0.01)
    assert rig.raft.is_leader  # it has waited once
    await rig.stop()


@virtual
async def test_a_cluster_of_one_has_nobody_to_wait_for() -> None:
    rig = Rig()
    rig.log.alone = True
    rig.group.start()
    assert await rig.leads_after_s() < 0.005
    assert rig.watch.clock_status == "alone"
    rig.machine.jump(HOUR_MS)
    await asyncio.sleep(60)
    assert rig.off_ms() == 0
    assert rig.watch.accept()
    assert rig.off_ms() == HOUR_MS
    await rig.stop()


@virtual
async def test_a_node_that_leads_no_more_while_it_waits_opens_no_epoch() -> None:
    rig = Rig()
    rig.others.offs_ms = {"b": None, "c": None}
    rig.group.start()
    rig.log.become(Role.LEADER)
    await asyncio.sleep(1)
    rig.log.become(Role.FOLLOWER)
    await asyncio.sleep(5)
    assert rig.log.entries == []
    await rig.stop()


# Replicated time, releases.


@virtual
async def test_replicated_time_ahead_of_the_clock_is_a_warning_until_the_clock_catches_up(
    caplog: pytest.LogCaptureFixture,
) -> None:
    rig = Rig()
    rig.raft.state.now_ms = rig.clock.now_ms() + HOUR_MS
    await rig.start()
    assert rig.watch.gauges()["clock_replicated_ahead_seconds"] == pytest.approx(HOUR_S, abs=1)
    assert "ahead of this node's" in rig.watch.warnings()[0].text
    await asyncio.sleep(HOUR_S + 2)
    assert rig.watch.warnings() == []
    told = [r.getMessage() for r in caplog.records if "cluster's time" in r.getMessage()]
    assert len(told) == 2
    await rig.stop()


@virtual
async def test_differing_library_versions_are_logged_once_and_warned_of_until_fixed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    rig = Rig()
    rig.others.releases["c"] = "tzdata 2, croniter 1"
    await rig.start()
    await asyncio.sleep(60)
    assert rig.watch.differing_releases() == {"c": "tzdata 2, croniter 1"}
    assert rig.watch.gauges()["clock_releases_differ"] == 1
    assert "c: tzdata 2, croniter 1" in rig.watch.warnings()[0].text
    rig.others.releases["c"] = OWN
    await asyncio.sleep(20)
    assert rig.watch.warnings() == []
    told = [r for r in caplog.records if "different versions" in r.getMessage()]
    assert len(told) == 1
    await rig.stop()


# Samples.


def sampled(node_id: str = "b", round_trip_ms: int = 10) -> PeerClocks:
    clocks = PeerClocks(BOUND_MS)
    answer = ClockAnswer(node_id=node_id, wall_ms=1_000_105, now_ms=1_000_105)
    clocks.record_sample("b", answer, 100, 100 + round_trip_ms)
    return clocks


def test_a_sample_is_taken_at_the_middle_of_its_round_trip() -> None:
    assert sampled().votes("a", ("a", "b"), 200) == ClockVotes((1_000_000,), 2, True, 0, STEADY)


@pytest.mark.parametrize(
    "clocks",
    [sampled(round_trip_ms=ROUND_TRIP_MS_MAX + 1), sampled(node_id="c")],
    ids=["slow", "another node answered"],
)
def test_a_doubtful_sample_is_thrown_away(clocks: PeerClocks) -> None:
    assert clocks.votes("a", ("a", "b"), 200) == ClockVotes((), 2, True)


def test_an_old_sample_does_not_vote() -> None:
    clocks = sampled()
    assert clocks.votes("a", ("a", "b"), 110 + FRESH_MS).peer_bases_ms
    assert clocks.votes("a", ("a", "b"), 111 + FRESH_MS).peer_bases_ms == ()


def test_only_voters_vote_and_former_members_are_forgotten() -> None:
    clocks = sampled()
    assert clocks.votes("a", ("a", "c"), 200) == ClockVotes((), 2, True)
    assert clocks.votes("a", ("b", "c"), 200) == ClockVotes((1_000_000,), 2, False, 0, STEADY)
    clocks.keep(["c"])
    assert clocks.get("b") is None


@virtual
async def test_members_with_a_different_digest_are_named(caplog: pytest.LogCaptureFixture) -> None:
    rig = Rig()
    await rig.start()
    agreement = rig.watch.divergence_check
    for index in range(1, 65):
        agreement._record_digest(index, 1_000 + index, b"")
    assert rig.watch.answer().marks == {"64": 1_064}
    rig.others.marks = {"b": {"64": 1_064}, "c": {"128": 5}}  # c is ahead
    await asyncio.sleep(15)
    assert agreement.warnings() == []
    rig.others.marks["c"] = {"64": 5, "128": 5}
    await asyncio.sleep(15)
    (warning,) = [each.text for each in agreement.warnings()]
    assert "differs from that of c, since log entry 64" in warning
    assert [each.message for each in caplog.records if each.levelname == "ERROR"] == [warning]
    assert rig.watch.gauges()["quorate_members_differing"] == 1
    rig.others.marks["c"] = {"64": 1_064}  # it was rebuilt
    await asyncio.sleep(15)
    assert agreement.warnings() == []
    await rig.stop()


@virtual
async def test_equal_digests_from_before_a_divergence_do_not_end_it() -> None:
    rig = Rig()
    await rig.start()
    check = rig.watch.divergence_check
    for index in range(1, 71):
        check._record_digest(index, 1_000 + index, b"")
    rig.others.marks = {peer: {"64": 1_064, "70": 5} for peer in "bc"}
    await asyncio.sleep(15)
    assert rig.raft.has_diverged
    rig.others.marks = {peer: {"64": 1_064, "71": 6} for peer in "bc"}  # They are one entry ahead.
    await asyncio.sleep(15)
    assert (rig.raft.has_diverged, check.diverged_count) == (True, 2)
    rig.others.marks["b"] = {"64": 1_064, "70": 1_070}  # It was rebuilt from this node.
    await asyncio.sleep(15)
    assert not rig.raft.has_diverged
    await rig.stop()
