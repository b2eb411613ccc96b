"""Tests that a full node does not mistake growth that it has not measured yet for room."""

import pytest

from cluster.actors.errors import NoRoom
from cluster.actors.storage.account import StorageAccount
from cluster.actors.storage.room_gate import RoomGate
from cluster.machine.stored.locks.commands import AcquireLock, ReleaseLock
from cluster.vitals import Vitals
from tests.actors.actor_rig import Rig, virtual

LIMIT, RESERVED = 1_000_000, 160_000


class LockRig(Rig):
    """A node whose use of memory is what the test says."""

    async def begin(self, used: int, monkeypatch: pytest.MonkeyPatch) -> None:
        vitals = Vitals()
        self.memory, self.account = vitals.memory, StorageAccount(self.raft, vitals, self.clock)
        await self.lead([self.dispatcher])
        monkeypatch.setattr(self.account, "_raft_figure", lambda name: 0)
        monkeypatch.setattr(vitals.budgets, "snapshot_memory_bytes", lambda state: RESERVED)
        self.gate = RoomGate(self.raft, vitals, self.account, self.clock)
        self.memory.limit = LIMIT
        self.memory.note(used)
        await self.account.measure()

    async def acquire(self, numbers: range) -> None:
        for number in numbers:
            await self.proposer.propose(AcquireLock(f"{number:0200}", f"{number:x>200}", 60_000))

    async def tick(self, used: int) -> None:
        self.memory.note(used)
        await self.account.receive(None)

    def admits_lock(self) -> bool:
        try:
            self.gate.admit([AcquireLock("one more", "owner", 60_000)])
        except NoRoom:
            return False
        return True


@virtual
async def test_the_allowance_for_locks_counts_growth_since_the_measurement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = LockRig()
    await rig.begin(820_000, monkeypatch)
    assert rig.memory.is_critical and rig.admits_lock()
    await rig.acquire(range(1))
    await rig.tick(840_000)
    assert not rig.admits_lock()
    await rig.account.measure()  # It shows that something else has grown.
    assert rig.admits_lock()


@virtual
async def test_growth_without_a_write_leaves_the_allowance(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refused commands cause no measurement, so the node would otherwise refuse locks for ever."""
    rig = LockRig()
    await rig.begin(820_000, monkeypatch)
    await rig.tick(840_000)
    assert rig.admits_lock()


@pytest.mark.parametrize("is_measured", [False, True])
@virtual
async def test_a_growing_state_frees_no_memory(
    monkeypatch: pytest.MonkeyPatch, is_measured: bool
) -> None:
    """Otherwise each step of growth would start another trial of the freed memory."""
    rig = LockRig()
    await rig.begin(400_000, monkeypatch)
    await rig.acquire(range(300))
    rig.memory.note(820_000)
    await rig.account.measure()
    for number in range(300):
        await rig.proposer.propose(ReleaseLock(f"{number:0200}", f"{number:x>200}"))
    rig.memory.note(790_000)  # The process returns a little.
    await rig.account.measure()
    reusable = rig.memory.reusable
    assert reusable > RESERVED
    await rig.acquire(range(5))
    await rig.tick(810_000)
    if is_measured:
        await rig.account.measure()
    assert rig.memory.reusable <= reusable
