"""Tests who holds a lock, and for how long."""

import pytest

from cluster.machine import commands as c
from cluster.machine.base.command_results import Rejected
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.locks import resource_type as locks_resource_type
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock, RenewLock, SizeLock
from cluster.machine.stored.locks.tables import locks
from tests.machine_driver import tell


def test_a_waiter_that_has_timed_out_does_not_get_the_lock() -> None:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), AcquireLock("door", "holder", 60_000))
    tell(state, AcquireLock("door", "impatient", 60_000, until_ms=1_000))
    tell(state, AcquireLock("door", "patient", 60_000, until_ms=9_000))
    tell(state, ReleaseLock("door", "holder"), now_ms=2_000)
    assert [each.owner for each in state.tables.locks.by_name["door"].holders] == ["patient"]


def holders_at(state: State, now_ms: int) -> list[str]:
    """Lets the time pass in steps, because a jump would count as an outage."""
    while state.now_ms < now_ms:
        tell(state, now_ms=min(state.now_ms + 1_000, now_ms))
    row = state.tables.locks.by_name.get("door")
    return [each.owner for each in row.holders] if row else []


@pytest.mark.parametrize("renewal", [RenewLock, AcquireLock])
@pytest.mark.parametrize("ttl_ms", [3_000, 20_000])
def test_a_renewal_replaces_the_time_to_live_and_keeps_the_token(
    renewal: type[RenewLock | AcquireLock], ttl_ms: int
) -> None:
    state = State()
    _, granted = tell(state, c.RaiseLevel(HIGHEST_LEVEL), AcquireLock("door", "ann", 10_000))
    (renewed,) = tell(state, renewal("door", "ann", ttl_ms), now_ms=2_000)
    assert (renewed.fence, renewed.expires_ms) == (granted.fence, 2_000 + ttl_ms)
    assert holders_at(state, 1_999 + ttl_ms) == ["ann"]
    assert holders_at(state, 4_000 + ttl_ms) == []


def test_a_waiter_that_asks_again_keeps_its_place_and_its_longest_wait() -> None:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), AcquireLock("door", "holder", 60_000))
    for owner in ("ann", "bob"):
        tell(state, AcquireLock("door", owner, 60_000, until_ms=9_000))
    tell(state, AcquireLock("door", "ann", 3_000, until_ms=1_000))
    tell(state, ReleaseLock("door", "holder"), now_ms=2_000)
    assert holders_at(state, 4_999) == ["ann"]
    assert holders_at(state, 7_000) == ["bob"]


def test_a_resized_lock_admits_waiters_only_to_free_places() -> None:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL))
    tell(state, *(AcquireLock("door", owner, 60_000, until_ms=9_000) for owner in "abcde"))
    tell(state, SizeLock("door", 3))
    assert holders_at(state, 0) == [*"abc"]
    tell(state, SizeLock("door", 1), ReleaseLock("door", "a"), ReleaseLock("door", "d"))
    assert holders_at(state, 0) == [*"bc"]
    tell(state, ReleaseLock("door", "b"), ReleaseLock("door", "c"))
    assert holders_at(state, 0) == ["e"]


def test_a_released_lock_makes_room_in_a_full_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "LOCKS_MAX", 2)
    monkeypatch.setattr(locks_resource_type, "LOCKS_MAX", 2)
    monkeypatch.setattr(locks, "LOCKS_SHARE", 1)
    monkeypatch.setattr(locks_resource_type, "LOCKS_SHARE", 1)
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), *(AcquireLock(name, "ann", 9_000) for name in "ab"))
    assert tell(state, AcquireLock("door", "ann", 9_000)) == [Rejected.FULL]
    tell(state, ReleaseLock("a", "ann"), AcquireLock("door", "ann", 9_000))
    assert holders_at(state, 1_000) == ["ann"]


def test_a_semaphore_keeps_its_new_size_while_it_is_held() -> None:
    state = State()
    tell(state, c.RaiseLevel(HIGHEST_LEVEL), AcquireLock("door", "ann", 9_000))
    tell(state, SizeLock("door", 2))
    tell(state, AcquireLock("door", "bob", 9_000), AcquireLock("door", "cy", 9_000))
    assert holders_at(state, 1_000) == ["ann", "bob"]
