"""Tests that a Raft node's timer fires rarely while the node is idle, and never too late."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from consensus_world import World, command

from cluster.consensus.raft_node import Ticker, idle_sleep_s

OFTEN_S = 0.01
LONGEST_S = 0.3 / 4  # a quarter of the shortest election timeout, 300 ms
BASE = [(b"\x00one", 2, 1)]
Make = Any


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> Make:
    return lambda **settings: World(monkeypatch, tmp_path, **settings)


def rest(world: World) -> float:
    return idle_sleep_s(world.core, world.now)


def following(make: Make) -> World:
    world: World = make(entries=BASE, term=1)
    world.connect("b:1", "c:1")
    world.append("b:1", 1, (2, 1), commit=2)
    return world


def test_a_follower_sleeps_until_it_may_have_to_campaign(make: Make) -> None:
    world = following(make)
    assert rest(world) == pytest.approx(LONGEST_S)
    while world.engine.deadline - world.now > 0.04:
        world.pass_time(0.01)
    assert rest(world) == pytest.approx(world.engine.deadline - world.now)


def test_a_follower_that_lost_its_leader_does_not_sleep(make: Make) -> None:
    world = following(make)
    world.disconnect("b:1")
    assert rest(world) == 0.0


def test_a_leader_sleeps_until_its_next_heartbeat(make: Make) -> None:
    world: World = make(entries=BASE, term=1)
    world.win_election("b:1")
    world.acknowledge("b:1", world.journal.last_index)
    world.acknowledge("c:1", world.journal.last_index)
    world.pass_time(0.06)
    left_s = rest(world)
    assert 0 < left_s <= LONGEST_S
    world.now += left_s
    world.network.sent.clear()
    world.pass_time(0.01)
    assert world.sent_to("b:1")


def test_a_leader_with_pending_proposals_or_reads_does_not_sleep(make: Make) -> None:
    world: World = make(entries=BASE, term=1)
    world.win_election("b:1")
    world.acknowledge("b:1", world.journal.last_index)
    world.pass_time(0.06)
    world.core.propose(b"entry", lambda outcome, result: None)
    world.run()
    assert rest(world) == 0.0
    world.acknowledge("b:1", world.journal.last_index)
    world.pass_time(0.02)
    assert rest(world) > 0
    world.core.read_index(lambda answer: None, 1_000)
    assert rest(world) == 0.0


def test_a_node_that_waits_for_its_disk_does_not_sleep(make: Make) -> None:
    world = following(make)
    world.disk.held = True
    world.append("b:1", 1, (2, 1), command("two", 3, 1), seq=2)
    assert rest(world) == 0.0
    world.disk.held = False
    world.finish_disk()
    world.append("b:1", 1, (3, 1), commit=3, seq=3)
    world.pass_time(0.01)
    assert rest(world) > 0


class FakeLoop:
    """Records the timers that are scheduled and cancelled."""

    def __init__(self) -> None:
        self.planned: list[float] = []
        self.cancelled = 0

    def call_later(self, delay_s: float, call: object) -> FakeLoop:
        self.planned.append(delay_s)
        return self

    def cancel(self) -> None:
        self.cancelled += 1


def test_a_network_event_can_bring_the_timer_forward(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When a sleeping follower loses the connection to its leader, its campaign must not wait."""
    world, loop = following(make), FakeLoop()
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    ticker = Ticker(cast(Any, SimpleNamespace(timer_s=OFTEN_S)), lambda: None)
    ticker.plan(world.core)
    ticker.plan(world.core)
    world.disconnect("b:1")
    ticker.plan(world.core)
    ticker.plan(world.core)
    assert loop.planned == [pytest.approx(LONGEST_S), OFTEN_S]
    assert loop.cancelled == 1


@pytest.mark.parametrize("readings", range(4))
def test_a_deadline_that_passes_during_a_tick_does_not_skip_the_pre_vote(
    make: Make, monkeypatch: pytest.MonkeyPatch, readings: int
) -> None:
    world = following(make)
    deadline = world.engine.deadline
    times = iter([deadline - 1e-6] * readings)
    monkeypatch.setattr("pysyncobj.syncobj.monotonicTime", lambda: next(times, deadline + 1e-6))
    for _ in range(readings + 1):
        world.engine.tick()
    assert (world.engine.term, world.core.counters.prevotes_started) == (1, 1)


def test_a_long_election_timeout_does_not_make_sleep_look_like_a_stall(make: Make) -> None:
    world = following(lambda **more: make(election_min_ms=5_000, election_max_ms=6_000, **more))
    assert rest(world) == pytest.approx(0.2)
