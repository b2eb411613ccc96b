"""Tests that the scenarios of chaos.live.flows count correctly when no process is killed."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from chaos.live import flows
from chaos.live.programs import flow_tasks
from quorate import Client, Worker
from quorate.testing import local_node


class Calm(flows.Stage):
    """One node and one worker in this process."""

    async def worker(self) -> Any:
        return None

    async def kill_leader(self) -> None:
        """Kills nothing."""

    async def replace(self, worker: Any) -> Any:
        """Kills nothing."""


@pytest.mark.parametrize(
    ("name", "scale", "says"),
    [
        ("friday", 0.03, "2 of 150 failed; the retry ran 2"),
        ("thumbnails", 0.002, "[199, 1]"),
        ("batches", 0.02, "0 lost, 0 doubled"),
    ],
)
async def test_a_scenario_passes_without_faults(
    name: str, scale: float, says: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(flow_tasks.FOLDER_VARIABLE, str(tmp_path))
    (tmp_path / "notes").touch()
    async with (
        local_node() as url,
        Client(url) as client,
        Worker(flow_tasks.app, nodes=url),
        asyncio.timeout(60),
    ):
        stage: Any = Calm(None, client, tmp_path, scale)  # type: ignore[arg-type]
        holds, told = await flows.SCENARIOS[name](stage)
    assert holds and says in told, told
