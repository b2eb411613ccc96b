"""Tests the disk and clock faults of faulty_node.py, and the injection of bit flips."""

import errno
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

import cluster.node
from chaos.live.faults.bit_flips import flip
from chaos.live.programs import faulty_node
from cluster.clock import SystemClock
from cluster.consensus.log import segments
from cluster.consensus.log.file_system_interface import OpenMode
from cluster.consensus.snapshots import store
from cluster.vitals.budgets import Budgets


@pytest.fixture
def storage(tmp_path: Path) -> faulty_node.HurtStorage:
    return faulty_node.HurtStorage(tmp_path / "disk")


@contextmanager
def opened(storage: faulty_node.HurtStorage, path: Path) -> Iterator[int]:
    descriptor = storage.open(path, OpenMode.REPLACE)
    yield descriptor
    os.close(descriptor)


def test_writes_fail_only_while_the_disk_is_full(
    storage: faulty_node.HurtStorage, tmp_path: Path
) -> None:
    with opened(storage, tmp_path / "file") as descriptor:
        (tmp_path / "disk").write_text("full")
        with pytest.raises(OSError, match="No space left") as caught:
            storage.write_at(descriptor, [b"a"], 0)
        assert caught.value.errno == errno.ENOSPC
        assert storage.free_bytes(tmp_path) == 0
        (tmp_path / "disk").unlink()
        storage.write_at(descriptor, [b"a"], 0)
        storage.sync_data(descriptor)
    assert (tmp_path / "file").read_bytes() == b"a"


def test_raft_sees_a_full_disk_although_it_asks_the_account(
    storage: faulty_node.HurtStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (segments, store):
        monkeypatch.setattr(module, "free_bytes", module.free_bytes)  # restored afterwards
    faulty_node.bypass_account()
    snapshots = store.SnapshotStore(storage, tmp_path, "cluster", account=Budgets(folder=tmp_path))
    assert snapshots.free_bytes() > 0
    (tmp_path / "disk").write_text("full")
    assert snapshots.free_bytes() == 0


def test_a_broken_disk_does_not_sync(storage: faulty_node.HurtStorage, tmp_path: Path) -> None:
    (tmp_path / "disk").write_text("broken")
    with opened(storage, tmp_path / "file") as descriptor, pytest.raises(OSError, match="output"):
        storage.sync_data(descriptor)


def test_a_slow_disk_delays_each_sync(
    storage: faulty_node.HurtStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []
    monkeypatch.setattr(faulty_node.time, "sleep", slept.append)
    (tmp_path / "disk").write_text("slow 0.25")
    storage.sync_folder(tmp_path)
    assert slept == [0.25]


@pytest.mark.real
def test_a_stuck_sync_ends_when_the_fault_is_removed(
    storage: faulty_node.HurtStorage, tmp_path: Path
) -> None:
    (tmp_path / "disk").write_text("stuck")
    thread = threading.Thread(target=storage.sync_folder, args=(tmp_path,))
    thread.start()
    thread.join(0.05)
    assert thread.is_alive()
    (tmp_path / "disk").unlink()
    thread.join(20)
    assert not thread.is_alive()


def test_the_clock_is_offset_by_the_value_in_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SystemClock, "now_ms", lambda self: 1_000)
    monkeypatch.setattr(cluster.node, "host_id", cluster.node.host_id)  # restored afterwards
    faulty_node.shift_clock(tmp_path / "clock")
    assert SystemClock().now_ms() == 1_000
    (tmp_path / "clock").write_text("-300")
    assert SystemClock().now_ms() == 700


@pytest.mark.parametrize("behind", [False, True])
def test_one_bit_flips_in_the_data_or_in_the_padding(tmp_path: Path, behind: bool) -> None:
    path, content = tmp_path / "file", bytes(range(1, 200)) + bytes(4_000)
    for seed in range(50):
        path.write_bytes(content)
        mattered = flip(Random(seed), path, behind)
        now = path.read_bytes()
        changed = [at for at, byte in enumerate(now) if byte != content[at]]
        assert len(changed) == 1
        assert (now[changed[0]] ^ content[changed[0]]).bit_count() == 1
        assert (changed[0] < 199) == mattered == (not behind)


def test_a_file_without_padding_gets_the_flip_in_its_data(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"full")
    assert flip(Random(1), path, behind=True)
