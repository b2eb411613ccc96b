"""Tests that a snapshot's child never takes a node beyond its memory limit."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from consensus_helpers import SMALL, ListMachine, running, until

from cluster.consensus import SnapshotError
from cluster.state_memory.bounded_copying import ForkBrake
from cluster.vitals import Vitals, memory
from cluster.vitals.budgets import MIB, Budgets


@pytest.mark.parametrize("limit_mb", [128, 200])
def test_the_reserve_of_a_small_node_covers_a_copy_of_the_interpreter(limit_mb: int) -> None:
    assert Budgets(limit_mb * MIB).snapshot_memory_bytes(0) == 24 * MIB


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The last item is the use of a cgroup of 200 MiB."""
    used = [100 * MIB]
    bound = memory.MemoryLimit(200 * MIB, "cgroup", (Path("memory.stat"), "anon"))
    monkeypatch.setattr(memory, "effective_limit", lambda setting: bound)
    monkeypatch.setattr(memory, "used_bytes", lambda bound: used[-1])
    return used


async def test_the_brake_pauses_writes_and_then_gives_up(used: list[int]) -> None:
    brake, pauses = ForkBrake(Vitals(budgets=Budgets(200 * MIB))), list[asyncio.Future[None]]()
    watch = asyncio.create_task(brake.watch(pauses.append))
    await asyncio.sleep(2)
    assert not pauses and not brake.is_on
    used.append(160 * MIB)
    await asyncio.sleep(2)
    assert [pause.done() for pause in pauses] == [False] and brake.is_on
    used.append(195 * MIB)
    with pytest.raises(SnapshotError, match="would have exceeded the memory limit:"):
        await watch
    await asyncio.sleep(2)
    assert not all(pause.done() for pause in pauses)  # The killed forks still hold their memory.
    used.append(160 * MIB)
    await asyncio.sleep(0.1)
    assert all(pause.done() for pause in pauses) and not brake.is_on


async def test_writes_wait_for_a_slow_fork_until_it_ends(used: list[int]) -> None:
    brake, pauses = ForkBrake(Vitals(budgets=Budgets(200 * MIB))), list[asyncio.Future[None]]()
    watch = asyncio.create_task(brake.watch(pauses.append))
    used.append(180 * MIB)
    await asyncio.sleep(90)
    assert not watch.done() and [pause.done() for pause in pauses] == [False]
    watch.cancel()
    await asyncio.wait(pauses)


async def test_writes_continue_after_an_abandoned_snapshot_even_if_the_memory_stays_in_use(
    used: list[int],
) -> None:
    brake, pauses = ForkBrake(Vitals(budgets=Budgets(200 * MIB))), list[asyncio.Future[None]]()
    used.append(195 * MIB)
    with pytest.raises(SnapshotError):
        await brake.watch(pauses.append)
    await asyncio.sleep(6)
    assert all(pause.done() for pause in pauses)


async def test_entries_wait_until_every_pause_has_ended(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SMALL) as cluster:
        node = await cluster.leader()
        pauses = [asyncio.get_running_loop().create_future() for _ in range(2)]
        for pause in pauses:
            node.consensus.pause_applying(pause)
        commit = asyncio.create_task(cluster.commit(b"x"))
        pauses[0].set_result(None)
        await asyncio.sleep(0.5)
        assert node.machine.entries == []
        pauses[1].set_result(None)
        await commit
        await until(lambda: node.machine.entries == [b"x"])


@pytest.mark.real
async def test_the_child_is_killed_if_the_machine_says_so(tmp_path: Path) -> None:
    class TooLarge(ListMachine):
        async def watch_fork(self) -> None:
            raise SnapshotError("too large")

        def snapshot(self) -> Iterator[bytes]:
            time.sleep(60)
            yield b""

    async with running(tmp_path, 1, **SMALL) as cluster:
        node = await cluster.leader()
        await cluster.commit(b"x")
        node.machine.__class__ = TooLarge
        with pytest.raises(SnapshotError, match="too large"):
            await node.consensus.snapshot_now()
