"""The scenario of `make test`: three nodes and a worker run jobs through a killed leader."""

import asyncio
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from chaos.live.processes import LocalCluster
from quorate import Client, Handle, JobRequest
from tests.e2e.conftest import TASKS

pytestmark = [pytest.mark.real, pytest.mark.counts_work, pytest.mark.timeout(180)]

JOB = JobRequest(name="quick", payload=msgspec.Raw(b'"x"'))


async def test_the_leader_dies_under_load_and_nothing_is_lost_or_doubled(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    await cluster.worker("w1", TASKS, slots=50, env={"E2E_FOLDER": str(tmp_path)})
    handles: list[Handle[object]] = []

    async def load(batches: int) -> None:
        for _ in range(batches):
            handles.extend(await client.submit_many([JOB] * 100))

    leader = await cluster.leader()
    loading = asyncio.create_task(load(40))

    async def half_way() -> bool:
        return len(handles) >= 1_000

    await cluster.until(half_way, "load")
    await leader.kill()
    await loading
    assert await cluster.leader() is not leader
    counts = await cluster.finished(90)
    ids = [handle.id for handle in handles]
    assert len(set(ids)) == 4_000
    assert counts["completed"] == 4_000, counts
    executions = Counter(line.split()[0] for line in (tmp_path / "executions").open())
    assert set(ids) == set(executions)
