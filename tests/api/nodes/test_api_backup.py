"""Tests backups over HTTP, and that they report gaps in the job history."""

import asyncio
import errno
import json
import stat
from pathlib import Path
from typing import Any, cast

import fsspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from api_fakes import Api

from cluster.backup.__main__ import main as offline
from cluster.backup.job_history_backup import read_history
from cluster.backup.manifest import HISTORY
from cluster.backup.node_interface import BackupSource
from cluster.backup.open_compressed_backup import open_backup_file
from cluster.backup.tar_format import tar_size
from cluster.consensus.members.member_list import initial_members
from cluster.consensus.snapshots.file import SnapshotFile, write_snapshot_file
from cluster.history import History
from cluster.history.transfer.gaps import HistoryGap
from cluster.machine import snapshot
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.vitals.budgets import DiskUse
from quorate import Client, QuorateError
from quorate.cli import main as quorate

FLAGS = ["--listen", "127.0.0.1:7101", "--http", "127.0.0.1:8101"]


class Snapshots:
    """A stub of the consensus layer that only takes snapshots."""

    def __init__(self, api: Api, path: Path) -> None:
        self._raft = api.node.raft
        self._path = path
        self.newest_snapshot: SnapshotFile | None = None

    async def snapshot_now(self) -> int:
        index = self._raft.applied_index
        with self._path.open("wb") as file:
            write_snapshot_file(
                file, cluster=b"c" * 16, index=index, term=1, members=initial_members(["a"]),
                chunks=snapshot.dump(self._raft.state),
            )  # fmt: skip
        self.newest_snapshot = SnapshotFile(self._path, index, 1)
        return index


@pytest.fixture(autouse=True)
def for_people(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the CLI print text instead of JSON, as it does on a terminal."""
    monkeypatch.setenv("QUORATE_JSON", "0")


@pytest.fixture
async def index(api: Api, tmp_path: Path) -> int:
    """Enables backups on the node, finishes one job, and returns the applied log index."""
    source = BackupSource(
        cast(Any, Snapshots(api, tmp_path / "a.snap")), api.node.history, "a", "1"
    )
    api.node.parts.backups = source
    job_id = int(await api.submit())
    worker = await api.worker()
    (job,) = await worker.take()
    await api.node.registry.complete(worker.id, [job_id], [job.attempt], None, None)
    await api.node.history.flushed(api.node.raft.applied_index)
    return api.node.raft.applied_index


async def come_on(api: Api, entries: int) -> int:
    """Appends log entries that the history skips, as it does after a snapshot from another node."""
    for _ in range(entries):
        await api.node.proposer.propose(SubmitJobs([JobGroup(JobSpec("nobody"), [b"x"])]))
    api.node.history.skip_to(api.node.raft.applied_index, 5_000)
    return api.node.raft.applied_index


async def told(*argv: str, capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    assert await asyncio.to_thread(quorate, list(argv)) == 0
    found = capsys.readouterr()
    return found.out, found.err


@pytest.mark.real
async def test_a_complete_history_is_reported_as_complete(
    api: Api, index: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "b.tar"
    async with Client(api.url) as client:
        manifest = await client.backups.save(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600, "payloads are in it"
    assert (manifest["index"], manifest["history_lacks"]) == (index, [])
    assert await asyncio.to_thread(offline, ["verify", str(path)]) == 0
    checked = capsys.readouterr()
    assert json.loads(checked.out)["history_complete"] is True
    assert not checked.err


@pytest.mark.real
async def test_backup_and_verify_report_gaps_in_the_history(
    api: Api, index: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    last = await come_on(api, 3)
    lacks = f"lacks finished jobs of log entries {index + 1} to {last}"
    path = tmp_path / "b.tar"
    out, _ = await told("cluster", "backup", str(path), "--nodes", api.url, capsys=capsys)
    assert lacks in out
    with open_backup_file(path) as bundle:
        assert bundle.manifest.history_lacks == ((index + 1, last),)
    assert await asyncio.to_thread(offline, ["verify", str(path)]) == 0
    checked = capsys.readouterr()
    assert json.loads(checked.out)["history_complete"] is False
    assert lacks in checked.err


@pytest.mark.real
async def test_an_uploaded_backup_reports_gaps_and_hides_credentials(
    api: Api, index: int, capsys: pytest.CaptureFixture[str]
) -> None:
    bodies: list[bytes] = []

    async def store(request: web.Request) -> web.Response:
        if request.content_length is None or "Transfer-Encoding" in request.headers:
            return web.Response(status=501)  # as S3 does
        assert "Content-Type" not in request.headers, "it may be part of what was signed"
        bodies.append(await request.read())
        return web.Response()

    app = web.Application(client_max_size=1 << 24)
    app.router.add_put("/b.tar", store)
    async with TestServer(app) as server, Client(api.url) as client:
        url = str(server.make_url("/b.tar"))
        found = await client.backups.put(url)
        assert found == {"index": index, "history_complete": True}
        found = await client.backups.put(url, history=False)
        assert found == {"index": index, "history_complete": None}
        await come_on(api, 1)
        out, _ = await told("backup", "take", url, "--history", "--nodes", api.url, capsys=capsys)
        assert out.strip().endswith("its history is incomplete")
        out, _ = await told(
            "backup", "take", url, "--no-history", "--nodes", api.url, capsys=capsys
        )
        assert "incomplete" not in out
        signed = url.replace("//", "//alice:PASSWORD@") + "?X-Amz-Signature=SIGNED"
        out, _ = await told("backup", "take", signed, "--nodes", api.url, capsys=capsys)
        assert out.startswith(f"{url}: backup at log index")
        with pytest.raises(QuorateError) as caught:
            await client.backups.put(signed.replace("b.tar", "elsewhere"))
        assert "404" in str(caught.value)
        assert "SIGNED" not in str(caught.value) and "PASSWORD" not in str(caught.value)
    assert len(bodies) == 5


@pytest.mark.real
async def test_a_backup_goes_into_an_object_store(
    api: Api, index: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = fsspec.filesystem("memory")
    out, _ = await told("cluster", "backup", "memory://b/a.tar", "--nodes", api.url, capsys=capsys)
    assert out.startswith(f"memory://b/a.tar: backup at log index {index}")
    await told("cluster", "backup", f"file://{tmp_path}/b.tar", "--nodes", api.url, capsys=capsys)
    assert stat.S_IMODE((tmp_path / "b.tar").stat().st_mode) == 0o600
    (tmp_path / "a.tar").write_bytes(files.cat_file("/b/a.tar"))
    files.store.clear()
    for name in ("a.tar", "b.tar"):
        with open_backup_file(tmp_path / name) as bundle:
            bundle.check()
            assert bundle.manifest.index == index


async def test_an_unknown_url_scheme_is_refused_before_a_backup_is_taken(
    api: Api, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["cluster", "backup", "nosuch://bucket/b.tar", "--nodes", api.url]
    assert await asyncio.to_thread(quorate, command) == 1
    line = capsys.readouterr().err
    assert "nosuch://bucket/b.tar" in line and "quorate-scheduler[stores]" in line


@pytest.mark.real
async def test_a_restored_history_lacks_what_the_backup_lacked(
    api: Api, index: int, tmp_path: Path
) -> None:
    data = {}
    for name, entries in (("whole", 0), ("lacking", 2)):
        last = await come_on(api, entries)
        path, data[name] = tmp_path / f"{name}.tar", tmp_path / name
        async with Client(api.url) as client:
            await client.backups.save(path)
        command = ["restore", str(path), "--", *FLAGS, "--data", str(data[name])]
        assert await asyncio.to_thread(offline, command) == 0
    found = {}
    for name, folder in data.items():
        history = History.open(folder / "history.sqlite", 0)
        found[name] = list(history.gaps)
        assert (await history.exchange.progress_and_gaps()).complete_to == (
            index if name == "whole" else last
        )
        await history.close()
    (gap,) = found["lacking"]
    assert gap.entries == (index + 1, last)
    assert isinstance(gap, HistoryGap)
    assert found["whole"] == []


@pytest.mark.real
async def test_a_backup_with_history_needs_no_room_for_a_copy(
    api: Api, index: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(**_: object) -> Any:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("tempfile.TemporaryFile", full)
    api.node.budgets.disk = DiskUse(volume=240 << 20, history=240 << 20)
    async with Client(api.url) as client:
        await client.backups.save(tmp_path / "b.tar")
    with open_backup_file(tmp_path / "b.tar") as backup, backup.open(HISTORY) as file:
        backup.check()
        assert [job.job_id for jobs in read_history(file) for job in jobs] == [1]


@pytest.mark.real
async def test_a_download_fails_if_the_history_needs_its_space(
    api: Api, index: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def abort(manifest: Any) -> int:
        api.node.history.pruner._abort_long_reads()
        return tar_size(manifest)

    monkeypatch.setattr("cluster.api.nodes.backup_download.tar_size", abort)
    async with Client(api.url) as client:
        with pytest.raises(QuorateError):
            await client.backups.save(tmp_path / "b.tar")
    assert not (tmp_path / "b.tar").exists()
