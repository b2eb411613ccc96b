"""Tests that a node loses nothing when an interim snapshot shortens its replay."""

import asyncio
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from chaos.live.processes import free_ports
from cluster.projections import time_series
from cluster.projections.outcome_counts_for_alerts import OutcomeTracker
from cluster.startup.consensus_settings import REPLAY_S
from quorate import Client
from quorate.node import Node, Settings

pytestmark = pytest.mark.real

JOBS = 20


async def take_interim_snapshot(node: Node) -> None:
    consensus = node.raft.consensus
    consensus._core.applier.spent_s += REPLAY_S
    while not consensus.status()["interim_snapshots_taken"]:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def charted_cancellations(node: Node) -> int:
    later_ms = node.raft.now_ms + time_series.MINUTE_MS
    _, points = node.series.read(later_ms, is_coarse=True)
    return sum(point.cancelled for point in points if point is not None)


@pytest.mark.in_ci
@pytest.mark.parametrize("loses_history", [False, True])
async def test_charts_and_finished_jobs_survive(tmp_path: Path, loses_history: bool) -> None:
    http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = Settings(http=http, listen=raft, data=tmp_path, fsync=False)
    async with Node(settings) as node, Client(f"http://{http}") as client:
        await node.ready()
        for _ in range(JOBS):
            job = await client.submit("task")
            await job.cancel()
        await take_interim_snapshot(node)
    if loses_history:
        for path in list(settings.data.glob("history.sqlite*")):
            path.unlink()
    async with Node(settings) as node, Client(f"http://{http}") as client:
        await node.ready()
        assert (node.raft.consensus.status()["entries_applied"] > JOBS) == loses_history
        assert charted_cancellations(node) == JOBS
        assert (await client.jobs.get(job.id)).status == "cancelled"
        assert not node.history.gaps


def outcomes_of(node: Node) -> OutcomeTracker:
    return next(each for each in node.raft.saved_projections if isinstance(each, OutcomeTracker))


async def test_the_counts_of_alerts_survive(tmp_path: Path) -> None:
    http, raft = (f"127.0.0.1:{port}" for port in free_ports(2))
    settings = Settings(http=http, listen=raft, data=tmp_path, fsync=False)
    async with Node(settings) as node, aiohttp.ClientSession(f"http://{http}") as session:
        await node.ready()

        async def send(method: str, path: str, **body: object) -> Any:
            async with session.request(method, path, json=body or None) as response:
                assert response.ok, await response.text()
                return await response.json(content_type=None)

        await send("PUT", "/v1/alerts/failures", watch="failure_rate", limit=0.05)
        job = await send("POST", "/v1/jobs", name="task", queue_timeout_seconds=0.01)
        await send("GET", f"/v1/jobs/{job['job_id']}?wait=20")
        worker = await send("POST", "/v1/workers", tasks=["other"], slots=1, speaks=[])
        await send("DELETE", f"/v1/workers/{worker['worker_id']}")
        (departure,) = outcomes_of(node).departures
        await take_interim_snapshot(node)
    async with Node(settings) as node:
        await node.ready()
        assert node.raft.consensus.status()["entries_applied"] < 5
        assert outcomes_of(node).find(("task", "task")).counts_since(0) == (0, 1)
        assert [*outcomes_of(node).departures] == [departure]
