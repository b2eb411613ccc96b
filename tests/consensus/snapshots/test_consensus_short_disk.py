"""Tests that the journal never takes the disk space of the snapshot that would shorten it."""

import asyncio
import shutil
from pathlib import Path

import pytest
from consensus_helpers import SMALL, ListMachine, entries, running, until

from cluster.consensus.snapshots import snapshotter


@pytest.fixture(autouse=True)
def estimated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ListMachine, "next_snapshot_bytes", 100_000, raising=False)
    monkeypatch.setattr(snapshotter, "MIB", 0)  # Check the disk at every tick.


def leave_free(monkeypatch: pytest.MonkeyPatch, free: int) -> None:
    usage = shutil.disk_usage("/")._replace(free=free)
    monkeypatch.setattr("shutil.disk_usage", lambda path: usage)


async def test_a_node_pauses_its_journal_and_makes_room_by_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path, 1, **SMALL) as cluster:
        node = await cluster.leader()
        status, folder, may_finish = node.consensus.status, node.config.data_dir, asyncio.Event()
        for first in range(0, 300, 20):
            await cluster.commit(*entries(first, 20))
            if first in (40, 100):
                await node.consensus.snapshot_now()
        monkeypatch.setattr(node.machine, "before_truncate", lambda index: may_finish.wait())
        monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 3_600)
        leave_free(monkeypatch, 101_000)
        await until(lambda: status()["disk_full"] and status()["making_room"])
        may_finish.set()
        await until(lambda: not status()["disk_full"] and status()["journal_bytes"] < 4_000)
        assert len([*(folder / "snapshots").iterdir()]) == 1
        await cluster.commit(b"after")
        await node.consensus.stop()
        node = await cluster.restart(0)
        await until(lambda: node.machine.entries == [*entries(0, 300), b"after"])


async def test_the_older_snapshot_stays_if_the_newest_is_damaged(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SMALL) as cluster:
        node = await cluster.leader()
        for first in (0, 50):
            await cluster.commit(*entries(first, 50))
            await node.consensus.snapshot_now()
        store = node.consensus._snapshotter._store
        newest, older = store.all()
        newest.path.write_bytes(newest.path.read_bytes()[:-1])
        assert not store.keep_only(newest) and older.path.exists()
