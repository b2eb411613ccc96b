"""One worker of four has a full disk, on real processes."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full"),
]

APP = "tests.e2e.workers.full_disk_tasks:app"


@pytest.mark.timeout(400)
@pytest.mark.parametrize("task", ["export", "export_in_a_step"])
@pytest.mark.parametrize(
    "seconds",
    [0.5, pytest.param(10, marks=pytest.mark.nightly)],
)
async def test_a_full_disk_costs_no_jobs(
    cluster: LocalCluster, client: Client, seconds: float, task: str
) -> None:
    env = {"EXPORT_SECONDS": str(seconds)}
    await cluster.worker("full-disk", APP, 8, [], env | {"REPORT": "/dev/full"})
    for number in range(3):
        await cluster.worker(f"healthy-{number}", APP, 8, [], env)
    jobs = await asyncio.gather(*(client.submit(task) for _ in range(400)))

    async def rest_notices() -> list[Any]:
        """A busy machine adds other notices."""
        notices = await client.problems.list(notices=True)
        return [notice for notice in notices if notice.kind == "worker_resting"]

    while not (notices := await rest_notices()):  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    assert f"(full-disk) backs off from task {task} " in notices[0].text
    assert "(OSError)" in notices[0].text
    await asyncio.gather(*(job.result() for job in jobs), return_exceptions=True)
    statuses = Counter([(await client.jobs.get(job.id)).status for job in jobs])
    assert statuses == {"completed": 400}
