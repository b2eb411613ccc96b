"""Tests that the event loop waits briefly for a small journal write, but not for a slow disk."""

import asyncio
import queue
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from consensus_helpers import until
from crash_rig import Rig

from chaos.sim.disk import MemoryStorage
from cluster.consensus.log import disk_writer_thread as disk_module
from cluster.consensus.log.binary_format import BASE, ENTRY, encode_hard_state, encode_record
from cluster.consensus.log.disk_writer_thread import DiskThread
from cluster.consensus.log.segments import JournalBatch

pytestmark = pytest.mark.real


def batch_of(index: int, size: int = 20) -> JournalBatch:
    opening = [b"".join(encode_hard_state(1, None)), *encode_record(BASE, index - 1, 1)]
    return JournalBatch(index, index, encode_record(ENTRY, index, 1, b"x" * size), opening)


class Written:
    """A disk thread over files in memory."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(disk_module, "BLOCKING_WAIT_S", 3_600)  # this machine may be busy
        monkeypatch.setattr(disk_module, "SMALL_BYTES", 200)
        storage = MemoryStorage(capacity_bytes=1 << 30)
        storage.make_folder(Path("/node"))
        storage.sync_folder(Path("/"))
        rig = Rig(storage)
        rig.start()
        self.durable: list[JournalBatch] = []
        self.errors: list[str] = []
        self.before_sync: Callable[[], object] = lambda: None
        sync = rig.files.sync

        def prepared() -> None:
            assert threading.current_thread().name == "quorate-journal"
            self.before_sync()
            sync()

        monkeypatch.setattr(rig.files, "sync", prepared)
        post = asyncio.get_running_loop().call_soon_threadsafe
        self.disk = DiskThread(
            rig.files, post, lambda last, *_: self.durable.append(last), self.errors.append
        )

    async def write(self, batch: JournalBatch) -> bool:
        """Writes the batch, and returns whether it was durable as soon as the call returned."""
        self.disk.write(batch)
        at_once = batch in self.durable
        await until(lambda: batch in self.durable)
        return at_once


async def test_the_loop_waits_for_what_is_small(monkeypatch: pytest.MonkeyPatch) -> None:
    written = Written(monkeypatch)
    assert await written.write(batch_of(2))
    assert not await written.write(batch_of(3, 200))
    assert await written.write(batch_of(4))
    written.disk.close()
    assert [each.last_index for each in written.durable] == [2, 3, 4]
    assert written.errors == []


async def test_the_loop_does_not_wait_while_an_earlier_write_is_pending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written, batches = Written(monkeypatch), [batch_of(2, 200), batch_of(3), batch_of(4)]
    for batch in batches:
        written.disk.write(batch)
    assert written.durable == []
    await until(lambda: batches[-1] in written.durable)
    assert await written.write(batch_of(5))
    written.disk.close()


async def test_a_busy_loop_waits_for_the_write_but_not_for_the_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written, synced, batch = Written(monkeypatch), threading.Event(), batch_of(2)
    written.before_sync, batch.is_loop_busy = synced.wait, True
    size = written.disk.size_bytes()
    written.disk.write(batch)
    assert written.disk.size_bytes() > size
    assert written.durable == []
    synced.set()
    await until(lambda: written.durable == [batch])
    written.disk.close()


async def test_a_leader_collects_a_finished_write_and_is_not_woken_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written = Written(monkeypatch)
    batch = batch_of(2)
    batch.awaits_peers = True
    written.disk.write(batch)
    written.disk.close()
    await asyncio.sleep(0)
    assert written.durable == []
    written.disk.collect()
    assert written.durable == [batch]


async def test_a_leader_that_has_collected_too_early_is_woken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written = Written(monkeypatch)
    synced = threading.Event()
    written.before_sync = synced.wait
    batch = batch_of(2)
    batch.awaits_peers = True
    written.disk.write(batch)
    written.disk.collect()
    assert written.durable == []
    synced.set()
    await until(lambda: written.durable == [batch])
    written.disk.close()


async def test_a_disk_that_hangs_holds_up_no_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    written, mended = Written(monkeypatch), threading.Event()
    written.before_sync = mended.wait
    monkeypatch.setattr(disk_module, "BLOCKING_WAIT_S", 0.001)
    stuck, later = batch_of(2), batch_of(3)
    written.disk.write(stuck)
    written.disk.write(later)
    assert written.durable == []
    mended.set()
    await until(lambda: later in written.durable)
    written.disk.close()


async def test_a_disk_that_was_slow_is_waited_for_again_in_a_while(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written, mended = Written(monkeypatch), threading.Event()
    written.before_sync = mended.wait
    monkeypatch.setattr(disk_module, "BLOCKING_WAIT_S", 0.001)
    monkeypatch.setattr(disk_module, "BACKOFF_FACTOR", 1e12)
    written.disk.write(batch_of(2))
    mended.set()
    await until(lambda: bool(written.durable))
    monkeypatch.setattr(disk_module, "BLOCKING_WAIT_S", 3_600)
    assert not await written.write(batch_of(3))
    written.disk._no_wait_before = 0.0  # time has passed
    assert await written.write(batch_of(4))
    written.disk.close()


@pytest.mark.counts_work
async def test_a_write_that_ends_just_at_the_timeout_is_reported_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The disk thread assumes that the loop is still waiting, and so posts no callback."""
    written = Written(monkeypatch)

    class Late(queue.SimpleQueue[Any]):
        def get(self, block: bool = True, timeout: float | None = None) -> Any:
            report = super().get()
            self.put(report)
            raise queue.Empty

    written.disk._reports = Late()
    batch = batch_of(2)
    written.disk.write(batch)
    assert written.durable == [batch]
    written.disk.close()
    await asyncio.sleep(0)
    assert written.durable == [batch]


@pytest.mark.counts_work
async def test_a_sync_that_fails_is_never_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    written = Written(monkeypatch)
    assert await written.write(batch_of(2))

    def fail_once() -> None:
        written.before_sync = lambda: None
        raise OSError(5, "Input/output error")

    written.before_sync = fail_once
    monkeypatch.setattr(disk_module, "BLOCKING_WAIT_S", 0.001)
    for index in (3, 4):
        written.disk.write(batch_of(index))
    await until(lambda: bool(written.errors))
    written.disk.close()
    assert written.errors == ["the journal cannot be written: [Errno 5] Input/output error"]
    assert [each.last_index for each in written.durable] == [2]
