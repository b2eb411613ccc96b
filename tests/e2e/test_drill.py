"""Tests `quorate drill` against a node, with real workers that the drill kills."""

import asyncio
import json
import sys
from pathlib import Path

import pytest

from quorate import Client, JobRequest, Scheduler, Worker
from quorate.testing import local_node
from tests.e2e.conftest import quorate
from tests.e2e.drills import passed_drill

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]
ROOT = Path(__file__).parents[2]


async def test_the_worker_loss_drill_passes_and_cleans_up(tmp_path: Path) -> None:
    async with local_node(worker_reconnect_grace_seconds=0.2) as url, Client(url) as client:
        others = [await client.submit("nobody", n) for n in range(20)]
        flags = ("--nodes", url, "--jobs", "200", "--report", str(tmp_path))
        told = json.loads(await quorate("drill", "worker-loss", *flags))
        assert (told["verdict"], told["rpo_jobs"]) == ("PASS", 0)
        criteria = {c["name"]: c for c in told["criteria"]}
        assert criteria["attempts of the dead worker's jobs"]["found"] == "2"
        assert criteria["test jobs"]["found"].startswith("200 of 200 ")
        assert criteria["random jobs"]["found"] == "20 equal"
        (page,) = tmp_path.glob("*.md")
        assert page.read_text().startswith("# Drill worker-loss: PASS")
        assert json.loads(page.with_suffix(".json").read_bytes()) == told
        stats = await client.stats()
        assert (stats["jobs_by_status"]["pending"], stats["dead_letters"]) == (len(others), 0)
        assert [view async for view in client.schedules.iterate()] == []


async def come_and_go(client: Client) -> None:
    """Creates a few hundred jobs a second, which are cancelled, expire or stay pending."""
    while True:
        common = [JobRequest(name="theirs") for _ in range(8)]
        short = [JobRequest(name="short", queue_timeout_seconds=0.2) for _ in range(2)]
        handles = await client.submit_many([*common, *short])
        await client.jobs.cancel_many([handle.id for handle in handles[:6]])
        await asyncio.sleep(0.03)


async def test_a_backup_of_a_busy_cluster_passes() -> None:
    async with local_node() as url, Client(url) as client:
        load = asyncio.create_task(come_and_go(client))
        try:
            await passed_drill("backup", "--nodes", url, "--jobs", "100")
            assert not load.done()
        finally:
            load.cancel()
            await asyncio.gather(load, return_exceptions=True)


async def test_a_drill_beside_a_named_application_does_not_warn_of_its_own_jobs() -> None:
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def ship() -> None: ...

        async with Worker(app):
            await (await ship.submit()).result(60)
            command = (
                sys.executable,
                "-m",
                "quorate",
                "drill",
                "backup",
                "--jobs=20",
                "--nodes",
                url,
            )
            drill = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
            _, warnings = await drill.communicate()
        await app.close()
    assert drill.returncode == 0 and b"may never start" not in warnings, warnings.decode()
