"""Tests GET /v1/cluster/log, which exports a node's retained log for `bisect`."""

import json
import tarfile
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from cluster.backup import BackupError
from cluster.backup.raft_log_download import LogExport, is_log_export, unpack_log
from cluster.insight.replay.__main__ import main
from quorate.clients.client import Client
from quorate.testing import local_node
from tests.insight.replay.past_rig import START_MS, keep, limited


@pytest.mark.real
async def test_the_log_of_a_node_is_fetched_and_bisected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "log.tar"
    async with local_node() as url, Client(url) as client:
        await client.queues.change("mail", concurrency=50)
        await client.backups.save(tmp_path / "all.tar")  # a snapshot
        await client.queues.change("mail", concurrency=5)
        await client.backups.save_log(file)
    assert main(["bisect", "--until", "concurrency(mail) < 50", str(file)]) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["did"][0]["what"] == "concurrency of queue mail from 50 to 5"


@pytest.mark.real
async def test_archived_log_is_exported_only_with_since(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "log.tar"
    async with local_node() as url, Client(url) as client:
        for concurrency in (50, 5, 6, 7):
            await client.queues.change("mail", concurrency=concurrency)
            await client.backups.save(tmp_path / "all.tar")  # a snapshot
        await client.backups.save_log(file)
        assert not any(name.startswith("past/") for name in names_in(file))
        await client.backups.save_log(file, since=datetime.now(UTC) - timedelta(hours=1))
    assert any(name.startswith("past/") for name in names_in(file))
    assert main(["bisect", "--until", "concurrency(mail) < 50", str(file)]) == 0
    told = json.loads(capsys.readouterr().out)
    assert told["did"][0]["what"] == "concurrency of queue mail from 50 to 5"


@pytest.mark.real
async def test_backups_are_exported_when_the_log_does_not_reach_back_far_enough(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data, backups, file = tmp_path / "n1", tmp_path / "backups", tmp_path / "log.tar"
    keep(backups, [(0, limited("bob", 50)), (60, limited("ann", 5))])
    async with local_node(data) as url, Client(url) as client:
        await client.backups.save(tmp_path / "all.tar")
    with closing(LogExport(data, START_MS, backups)) as log, file.open("wb") as tar:
        tar.writelines(log.chunks())
    assert main(["bisect", "--until", "concurrency(mail) < 50", str(file)]) == 0
    assert json.loads(capsys.readouterr().out)["did"][0]["by"] == "ann (0123)"


def names_in(file: Path) -> list[str]:
    with tarfile.open(file) as tar:
        return tar.getnames()


def test_a_truncated_export_is_refused(tmp_path: Path) -> None:
    (tmp_path / "log.tar").write_bytes(b"identity.json\0")
    assert is_log_export(tmp_path / "log.tar")
    with pytest.raises(BackupError, match="that a node exported, or is cut off"):
        unpack_log(tmp_path / "log.tar", tmp_path / "log")
