"""Tests that interim snapshots shorten a restart, and take nothing away from other work."""

import asyncio
import shutil
from pathlib import Path

import pytest
from consensus_helpers import SMALL, Cluster, ListMachine, TestNode, entries, running, until

from cluster.consensus.log.offline_reader import read_data_folder
from cluster.consensus.snapshots import interim, snapshotter

REPLAY_S = 1_000.0
SETTINGS = {**SMALL, "replay_s": REPLAY_S}


@pytest.fixture(autouse=True)
def guarded_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(interim, "REST_FACTOR", 0)
    monkeypatch.setattr(interim, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(ListMachine, "allows_interim_snapshot", lambda _: True, raising=False)
    monkeypatch.setattr(ListMachine, "is_memory_short", lambda _: False, raising=False)
    monkeypatch.setattr(ListMachine, "until_archived", lambda _: asyncio.sleep(0), raising=False)


def file_of(node: TestNode) -> Path:
    return node.config.data_dir / "snapshots" / "interim.tmp"


def names(node: TestNode) -> list[str]:
    return [path.name.partition("-")[0] for path in file_of(node).parent.iterdir()]


def after_slow_entries(node: TestNode) -> asyncio.Task[None] | None:
    """Makes the replay look long, and returns the interim snapshot that the node then starts."""
    node.consensus._core.applier.spent_s += REPLAY_S + 1
    node.consensus._snapshotter.snapshot_if_due()
    return node.consensus._snapshotter._interim.task


async def leader_with_entries(cluster: Cluster) -> TestNode:
    await cluster.commit(*entries(0, 50))
    return await cluster.leader()


async def test_a_restart_replays_only_the_rest_and_the_whole_log_stays(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await cluster.leader()
        for first in range(0, 200, 50):
            await cluster.commit(*entries(first, 50))
            await after_slow_entries(node)
        await cluster.commit(b"rest")
        node = await cluster.restart(0)
        await until(lambda: node.machine.entries == [*entries(0, 200), b"rest"])
        assert len(node.machine.indexes) == 1
        assert node.consensus.status()["first_index"] == 1
        assert node.consensus._core.journal.grown_bytes > len(b"".join(entries(0, 200)))
        assert read_data_folder(node.config.data_dir).is_complete
        assert names(node) == ["interim.tmp"]
        await node.consensus.snapshot_now()
        assert names(node) == ["snap"]


@pytest.mark.parametrize("flaw", ["damaged", "outdated", "ahead of the journal"])
async def test_an_unusable_file_is_deleted_at_the_start(tmp_path: Path, flaw: str) -> None:
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        journal = node.config.data_dir / "journal"
        await node.consensus.stop()
        shutil.copytree(journal, tmp_path / "earlier")
        node = await cluster.restart(0)
        await cluster.commit(*entries(50, 1))
        await after_slow_entries(node)
        content = file_of(node).read_bytes()
        await cluster.commit(*entries(51, 1))
        if flaw == "outdated":
            await node.consensus.snapshot_now()
        await node.consensus.stop()
        file_of(node).write_bytes(content[:-1] if flaw == "damaged" else content)
        expected = entries(0, 52)
        if flaw == "ahead of the journal":
            shutil.rmtree(journal)
            (tmp_path / "earlier").rename(journal)
            expected = entries(0, 50)
        node = await cluster.restart(0)
        await until(lambda: node.machine.entries == expected)
        assert not file_of(node).exists()


async def test_the_replay_must_cost_more_than_the_last_snapshot(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        node.consensus._snapshotter._interim.cost_s = 2 * REPLAY_S
        assert after_slow_entries(node) is None
        assert after_slow_entries(node) is not None


async def test_a_node_rests_between_two_snapshots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interim, "REST_FACTOR", 1e9)
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        await after_slow_entries(node)
        assert after_slow_entries(node) is None


async def test_the_machine_can_forbid_it(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        node.machine.allows_interim_snapshot = lambda: False
        assert after_slow_entries(node) is None


@pytest.mark.parametrize("rival", ["memory", "regular snapshot"])
async def test_it_waits_for_history_and_archive_but_gives_way(tmp_path: Path, rival: str) -> None:
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        node.machine.until_archived = asyncio.Event().wait
        task = after_slow_entries(node)
        await until(lambda: node.machine.truncations)
        if rival == "memory":
            node.machine.is_memory_short = lambda: True
        else:
            await node.consensus.snapshot_now()
        await until(task.cancelled)
        assert set(names(node)) <= {"snap"}


async def test_a_failure_is_no_failure_of_regular_snapshots(tmp_path: Path) -> None:
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        node.machine.snapshot_fails = True
        await asyncio.wait([after_slow_entries(node)])
        assert names(node) == []
        assert node.consensus.status()["snapshots_failed"] == 0
        assert after_slow_entries(node) is None


async def test_it_gives_up_its_space_before_the_disk_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ListMachine, "next_snapshot_bytes", 100_000, raising=False)
    monkeypatch.setattr(snapshotter, "MIB", 0)  # Check the disk at every tick.
    async with running(tmp_path, 1, **SETTINGS) as cluster:
        node = await leader_with_entries(cluster)
        await after_slow_entries(node)
        usage = shutil.disk_usage("/")._replace(free=100_000 + 5 * SMALL["segment_bytes"])
        monkeypatch.setattr("shutil.disk_usage", lambda path: usage)
        assert after_slow_entries(node) is None
        assert names(node) == []


@pytest.mark.parametrize("kind", ["interim", "regular"])
async def test_replicas_do_not_start_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(snapshotter, "STAGGER_S_MIN", 3_600)
    async with running(tmp_path, 3, staggers_snapshots=True, **SETTINGS) as cluster:
        leader = await leader_with_entries(cluster)
        followers = [node for node in cluster.nodes if node is not leader]
        last = max(followers, key=lambda node: node.config.node_id)
        await until(lambda: len(last.machine.entries) == 50)
        if kind == "regular":
            last.consensus._core.journal.grown_bytes = SMALL["snapshot_journal_bytes"]
        assert after_slow_entries(last) is None
        assert last.consensus._snapshotter._task is None
        monkeypatch.setattr(snapshotter, "STAGGER_S_MIN", 0)
        await until(lambda: names(last) == ["snap" if kind == "regular" else "interim.tmp"])
