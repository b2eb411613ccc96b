"""Tests that a snapshot's child never takes a node beyond its memory limit."""

import asyncio
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from consensus_helpers import SMALL, ListMachine, running, until

from cluster.actors.payloads import referenced_file_scan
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


async def test_a_lower_setting_does_not_hide_the_limit_of_the_container(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    container = memory.MemoryLimit(200 * MIB, "cgroup", (Path("memory.stat"), "anon"))
    setting = memory.MemoryLimit(150 * MIB, "memory_limit_mb", container=container)
    used = {setting: 155 * MIB, container: 155 * MIB}
    monkeypatch.setattr(memory, "used_bytes", used.__getitem__)
    brake = ForkBrake(Vitals(read_limit=lambda: setting, budgets=Budgets(150 * MIB)))
    pauses = list[asyncio.Future[None]]()
    watch = asyncio.create_task(brake.watch(pauses.append))
    await asyncio.sleep(2)
    assert brake.is_on
    assert not watch.done()
    used[container] = 198 * MIB
    with pytest.raises(SnapshotError, match="would have exceeded the memory limit"):
        await asyncio.wait_for(watch, 2)
    await asyncio.wait(pauses)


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


@pytest.mark.parametrize("history", ["writes", "hangs", "fails"])
async def test_a_full_node_stops_its_writes_before_the_fork(used: list[int], history: str) -> None:
    brake, pauses = ForkBrake(Vitals(budgets=Budgets(200 * MIB))), list[asyncio.Future[None]]()
    seen = []

    async def until_settled() -> None:
        await asyncio.sleep(1)
        seen.append([pause.done() for pause in pauses])
        if history == "hangs":
            await asyncio.Future()
        if history == "fails":
            raise OSError

    await brake.prepare(pauses.append, until_settled)
    assert not pauses and not seen
    used.append(160 * MIB)
    await brake.prepare(pauses.append, until_settled)
    await asyncio.sleep(0)
    assert seen == [[False]] and not pauses[0].done()
    await asyncio.wait(pauses)


@pytest.mark.real
async def test_a_scan_for_stored_files_gives_up_before_the_memory_runs_out(
    used: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    read_result, statuses = referenced_file_scan._read_result, list[int]()

    def fill_memory_and_read(reader: int, child: int) -> tuple[bytes, int]:
        used.append(180 * MIB)
        output, status = read_result(reader, child)
        statuses.append(status)
        return output, status

    monkeypatch.setattr(referenced_file_scan, "_read_result", fill_memory_and_read)
    brake = ForkBrake(Vitals(budgets=Budgets(200 * MIB)))
    raft = Mock(fork_brake=brake, before_fork=AsyncMock(), dump=lambda: time.sleep(60))
    for _ in range(2):  # The second scan does not even fork.
        with pytest.raises(referenced_file_scan.StateScanError, match="too little free memory"):
            await referenced_file_scan.used_files(raft, None, ["0" * 32])
        await until(lambda: statuses == [signal.SIGKILL])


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
        async def prepare_fork(self) -> None:
            pass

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


@pytest.mark.parametrize(
    ("used_mb", "charged_mb", "has_room", "is_short"),
    [(50, 0, True, False), (50, 80, False, False), (70, 0, False, False), (130, 0, False, True)],
)
async def test_an_interim_snapshot_needs_room_for_a_whole_copy(
    used: list[int], used_mb: int, charged_mb: int, has_room: bool, is_short: bool
) -> None:
    used.append(used_mb * MIB)
    vitals = Vitals(budgets=Budgets(200 * MIB))
    vitals.memory.charged = charged_mb * MIB
    vitals.check()
    brake = ForkBrake(vitals)
    assert (brake.has_room_for_copy(), brake.is_memory_short()) == (has_room, is_short)
