"""Tests that repeated leadership transfers under load leave no submission lost or in doubt."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from tests import nightly
from tests.e2e.conftest import FLAGS, TASKS, insist

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]

TRANSFERS = nightly.size(3, 6)
CLIENTS = 8


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    """A follower usually gives a replaced leader a quarter of a second to respond. Here it waits
    longer, so that only a missing response leaves a submission in doubt, and a stall does not."""
    env = {"REPLACED_LEADER_SECONDS": "10"}
    async with LocalCluster(tmp_path, flags=FLAGS, env=env) as running:
        yield running


async def test_transfers_under_load_lose_nothing_and_leave_no_outcome_unknown(
    cluster: LocalCluster, client: Client
) -> None:
    await cluster.worker("w1", TASKS, slots=100)
    stop = asyncio.Event()
    ids: list[str] = []
    refused: list[str] = []

    async def submit(session: aiohttp.ClientSession, at: int) -> None:
        """Tries each job once, on the nodes in turn. Every refusal must be definite."""
        while not stop.is_set():
            at += 1
            url = cluster.nodes[at % len(cluster.nodes)].url + "/v1/jobs"
            async with session.post(url, json={"name": "quick", "payload": "x"}) as response:
                answer = await response.json()
                if response.status == 201:
                    ids.append(answer["job_id"])
                else:
                    refused.append(answer["code"])

    async with aiohttp.ClientSession() as session:
        clients = [asyncio.create_task(submit(session, n)) for n in range(CLIENTS)]
        for _ in range(TRANSFERS):
            before, leader = len(ids), await cluster.leader()

            async def loaded(before: int = before) -> bool:
                return len(ids) >= before + 100

            await cluster.until(loaded, "load")
            status, answer = await insist(cluster, "POST", "/v1/cluster/transfer", leader)
            assert status == 200, answer
            assert answer["leader_id"] != leader.raft
        stop.set()
        await asyncio.gather(*clients)
    assert "outcome_unknown" not in refused
    assert len(set(ids)) == len(ids)
    assert (await cluster.finished(90))["completed"] == len(ids)
