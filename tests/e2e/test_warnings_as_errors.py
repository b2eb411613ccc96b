"""Tests that nodes and workers run under `PYTHONWARNINGS=error`, as many test environments set."""

import asyncio
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from quorate.cli import main
from tests.e2e.conftest import FLAGS

pytestmark = pytest.mark.real


@pytest.fixture(autouse=True, scope="module")
def quick_processes() -> None:
    """Only a new interpreter reads the variable."""


async def test_a_node_with_threads_forks_for_a_backup(tmp_path: Path) -> None:
    backup = tmp_path / "backup.tar"
    strict = {"PYTHONWARNINGS": "error"}
    async with LocalCluster(tmp_path, nodes=1, flags=FLAGS, env=strict) as cluster:
        await cluster.worker("w")
        async with Client(cluster.urls) as client:
            await (await client.submit("simulate")).result(timeout=60)
        take = ["backup", "take", str(backup), "--nodes", cluster.urls]
        assert await asyncio.to_thread(main, take) == 0
        assert backup.stat().st_size > 0
        await cluster.stop()
    assert [log.name for log in tmp_path.glob("*.log") if "Warning" in log.read_text()] == []
