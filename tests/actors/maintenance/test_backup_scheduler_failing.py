"""Tests that failing backups are reported at startup, in a metric and as a warning."""

import asyncio
import errno
import os
import threading
from pathlib import Path
from typing import cast

import pytest
from backup_scheduler_rig import STORE, Rig, lived

from cluster import Node, Settings
from cluster.actors.maintenance import backup_destination_check as backup_places
from cluster.actors.maintenance import backup_scheduler as keeping
from cluster.startup.preflight import NodeStartError
from quorate.testing import free_port
from quorate.testing.simulation.node_clock import SimClock


@pytest.fixture(autouse=True)
def looks_each_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keeping, "CHECK_INTERVAL_S", 0.0)


class Moments:
    """A monotonic clock that the test sets, so that delayed warnings need no real waiting."""

    now_ms = 0


@pytest.fixture
def moments(monkeypatch: pytest.MonkeyPatch) -> Moments:
    moments = Moments()
    monkeypatch.setattr(SimClock, "monotonic_ms", lambda _: moments.now_ms)
    return moments


def failing_s(rig: Rig) -> float:
    return rig.backup_scheduler.gauges()["backup_failing_seconds"]


def age_s(rig: Rig) -> float:
    return rig.backup_scheduler.gauges()["quorate_newest_backup_age_seconds"]


@pytest.mark.parametrize("leads", [True, False])
async def test_a_folder_that_cannot_be_written_is_noticed_on_every_node(
    leads: bool, tmp_path: Path, moments: Moments
) -> None:
    rig = Rig(tmp_path, 5, "abc")
    rig.raft.is_leader = leads
    (tmp_path / "shelf").touch()
    assert (failing_s(rig), rig.backup_scheduler.warnings()) == (0, [])
    await rig.turn()
    for seconds in (1, 2, 700):
        moments.now_ms = seconds * 1000
        await rig.turn()
        assert failing_s(rig) == age_s(rig) == seconds
    (told,) = [each.text for each in rig.backup_scheduler.warnings()]
    assert str(tmp_path / "shelf") in told and "a file is in its place: move that away" in told
    (tmp_path / "shelf").unlink()
    await rig.turn()
    assert (failing_s(rig), rig.backup_scheduler.warnings()) == (0, [])


@pytest.mark.parametrize(
    ("code", "cure"),
    [
        (errno.EACCES, "let the user that runs this node"),
        (errno.EROFS, "mount it for writing"),
        (errno.ENOSPC, "free space there"),
        (errno.ESTALE, "check the disk or the mount"),
    ],
)
async def test_a_write_error_gives_a_warning_that_suggests_a_fix(
    code: int, cure: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "RETRY_S", 0.0)
    rig = await lived(tmp_path)
    cast(SimClock, rig.backup_scheduler._clock).jump(10**9)

    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as broken:
        broken.setattr(keeping.LogArchiveWriter, "append", fail)
        broken.setattr(keeping, "write_file", fail)
        rig.raft.apply(1)
        await rig.turn()
        told = [each.text for each in rig.backup_scheduler.warnings()]
        assert [
            "the log cannot be archived" in told[0],
            "full backup could not be written" in told[1],
        ] == [True] * 2
        assert all(cure in one for one in told[:2])
    await rig.turn()
    assert rig.backup_scheduler.warnings() == []


async def test_a_late_call_to_the_store_counts_as_failing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(tmp_path, 5, "abc", STORE)
    await rig.sent()
    assert failing_s(rig) == 0
    monkeypatch.setattr(keeping.ObjectStoreFolder, "late_seconds", lambda _: 7.0)
    assert failing_s(rig) == 7
    assert [each.text.split()[:2] for each in rig.backup_scheduler.warnings()] == [["an", "upload"]]


async def test_a_backup_by_another_node_clears_the_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Leadership has moved on from a node whose own backup failed."""
    monkeypatch.setattr(keeping, "RETRY_S", 0.0)
    rig, other = Rig(tmp_path, 5, "abc"), Rig(tmp_path, 5, "abc")
    rig.raft.is_leader = True
    with monkeypatch.context() as broken:
        broken.setattr(keeping, "write_file", lambda *_: Path("/nowhere").stat())
        await rig.turn()
    assert "full backup could not be written" in rig.backup_scheduler.warnings()[0].text
    rig.raft.is_leader, other.raft.is_leader = False, True
    await other.turn()
    await rig.turn()
    assert rig.backup_scheduler.warnings() == []


async def test_a_folder_that_hangs_and_a_backup_that_is_overdue_are_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moments: Moments
) -> None:
    begun, goes_on = threading.Event(), threading.Event()
    rig = await lived(tmp_path)

    def hang(*_: object) -> None:
        begun.set()
        assert goes_on.wait(60)

    with monkeypatch.context() as hanging:
        hanging.setattr(keeping.LogArchiveWriter, "append", hang)
        rig.raft.apply(1)
        turn = asyncio.create_task(rig.turn())
        try:
            assert await asyncio.to_thread(begun.wait, 60)
            moments.now_ms = 90_000
            assert failing_s(rig) == 90
            assert "has not answered for 90 s" in rig.backup_scheduler.warnings()[0].text
        finally:
            goes_on.set()
        await turn
    await rig.turn()
    assert rig.backup_scheduler.warnings() == []
    rig.raft.is_leader = False
    cast(SimClock, rig.backup_scheduler._clock).jump(10_000_000)
    (told,) = [each.text for each in rig.backup_scheduler.warnings()]
    assert "one is due every 3600 s" in told
    assert 2_600 <= failing_s(rig) <= 2_800


async def test_a_store_that_refuses_is_a_warning_until_it_takes_backups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig = Rig(tmp_path, 1, "abc", STORE)
    rig.raft.apply(1)
    with monkeypatch.context() as broken:
        broken.setattr(keeping, "ObjectStoreFolder", lambda _: Path("/nowhere").stat())
        await rig.sent()
    (told,) = [each.text for each in rig.backup_scheduler.warnings()]
    assert told.startswith(f"backups cannot be uploaded to {STORE}: ") and "credentials" in told
    await rig.sent()
    assert rig.backup_scheduler.warnings() == []


def node_with(data: Path, folder: Path | None, store: str = "") -> Node:
    http, raft = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    return Node(
        Settings(
            http=http, listen=raft, advertise="n:1", data=data, backup_folder=folder,
            backup_store=store, fsync=False,
        )
    )  # fmt: skip


async def test_a_new_folder_that_cannot_be_written_refuses_the_start(tmp_path: Path) -> None:
    data, place = tmp_path / "data", tmp_path / "file"
    place.touch()
    for folder in (place, place / "below"):
        with pytest.raises(
            NodeStartError, match=r"backup_folder cannot be used: .*a file is in its place"
        ):
            await node_with(data, folder).start()
        assert not data.exists()
    async with node_with(data, None) as node:
        await node.ready()
    with pytest.raises(NodeStartError, match="backup_folder"):
        await node_with(data, place).start()


async def test_an_unavailable_known_folder_does_not_prevent_a_restart(tmp_path: Path) -> None:
    data, folder = tmp_path / "data", tmp_path / "backups"
    async with node_with(data, folder) as node:
        await node.ready()
        assert list(folder.glob("probe*")) == []
    folder.rename(tmp_path / "away")
    folder.touch()
    async with node_with(data, folder) as node:
        await node.ready()
    (data / "backup-places.json").unlink()  # earlier releases did not write this file
    async with node_with(data, folder) as node:
        await node.ready()


@pytest.mark.real
async def test_a_folder_that_hangs_at_the_first_start_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    goes_on = threading.Event()
    monkeypatch.setattr(backup_places, "ANSWER_S", 0.01)
    monkeypatch.setattr(backup_places, "require_folder", lambda _: goes_on.wait(60))
    try:
        with pytest.raises(NodeStartError, match="did not answer within"):
            await node_with(tmp_path / "data", tmp_path / "b").start()
    finally:
        goes_on.set()


async def test_backup_failures_appear_in_the_status_and_the_metrics(tmp_path: Path) -> None:
    import aiohttp

    data, folder = tmp_path / "data", tmp_path / "backups"
    async with node_with(data, folder) as node:
        await node.ready()
    folder.rename(tmp_path / "away")
    folder.touch()
    async with node_with(data, folder) as node, aiohttp.ClientSession() as session:
        await node.ready()
        assert node.parts.backup_scheduler is not None
        await node.parts.backup_scheduler.run_once()
        for path in ("/v1/cluster", "/readyz?verbose"):
            async with session.get(f"http://{node.settings.http}{path}") as answer:
                warnings = (await answer.json())["warnings"]
            assert [one for one in warnings if str(folder) in one and "move that away" in one]
        async with session.get(f"http://{node.settings.http}/metrics") as answer:
            assert "backup_failing_seconds" in await answer.text()
