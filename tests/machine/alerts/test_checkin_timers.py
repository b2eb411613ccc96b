"""A check-in is excused only if the cluster was down at its due time, on every replica."""

from itertools import product

import pytest

from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import RaiseLevel, SetTimeBack
from cluster.machine.reducers.alerts.checkins import SENDER_RETRY_MS, checkins
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import PutCheckin
from cluster.machine.stored.alerts.rows import Checkin
from tests.machine_driver import reloaded, tell

DUE_MS = 10_500
PUT = PutCheckin(Checkin("c", "s", TimingPlan((Trigger(every_ms=60_000),)), 0, due_ms=DUE_MS))


def with_checkin(level: int) -> State:
    state = State()
    tell(state, RaiseLevel(level), PUT, now_ms=DUE_MS - 500)
    return state


@pytest.mark.parametrize("level", [12, 13])
def test_a_replica_from_a_snapshot_agrees(level: int) -> None:
    moves = [*product((499, 501, 1_000, 2 * SENDER_RETRY_MS), ((), (PUT,)))]
    for first, second in product(moves, repeat=2):
        state = with_checkin(level)
        for after_ms, commands in (first, second):
            tell(state, *commands, after_ms=after_ms)
        replica = reloaded(state)
        for each in (state, replica):
            tell(each, after_ms=2 * SENDER_RETRY_MS)
        assert checkins(replica).find("c") == checkins(state).find("c"), (first, second)


@pytest.mark.parametrize("command", [PUT, SetTimeBack(to_ms=2 * SENDER_RETRY_MS, setbacks=0)])
def test_a_late_checkin_stays_late(command: object) -> None:
    state = with_checkin(13)
    tell(state, after_ms=1_000)
    tell(state, command, after_ms=3 * SENDER_RETRY_MS)
    tell(state, after_ms=1_000)
    assert checkins(state).find("c").condition(state.now_ms) == "late"
