"""Tests who gets a lock when its holder releases it."""

from __future__ import annotations

from cluster.machine import commands as c
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.locks import AcquireLock, ReleaseLock
from cluster.machine.state import State
from tests.machine_driver import tell


def test_a_waiter_that_has_timed_out_does_not_get_the_lock() -> None:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), AcquireLock("door", "holder", 60_000))
    tell(state, AcquireLock("door", "impatient", 60_000, until_ms=1_000))
    tell(state, AcquireLock("door", "patient", 60_000, until_ms=9_000))
    tell(state, ReleaseLock("door", "holder"), now_ms=2_000)
    assert [each.owner for each in state.tables.locks.by_name["door"].holders] == ["patient"]
