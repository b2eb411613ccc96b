"""Runs every query of the Grafana dashboard on a real Prometheus, against a known workload."""

import asyncio
import json
import math
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from chaos.live.processes import ROOT, Child, LocalCluster, free_ports
from quorate import Client

pytestmark = [
    pytest.mark.real,
    pytest.mark.nightly,
    pytest.mark.timeout(600),
    pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is missing"),
]

PANELS = json.loads((ROOT / "config/grafana/quorate.json").read_text())["panels"]
SCRAPE_S = 2
RATE_INTERVAL_S = 4 * SCRAPE_S  # as Grafana chooses it

Lines = dict[str, list[float]]


class Dashboard:
    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self._began_s = time.time()
        self.unseen = {panel["title"] for panel in PANELS}

    async def lines(self, title: str) -> Lines:
        """Returns the panel's points, one per second, by the legend that Grafana would show."""
        (panel,) = (each for each in PANELS if each["title"] == title)
        self.unseen.discard(title)
        found: Lines = {}
        for target in panel["targets"]:
            query = target["expr"].replace("$job", "quorate")
            query = query.replace("$__rate_interval", f"{RATE_INTERVAL_S}s")
            span = {"query": query, "start": self._began_s, "end": time.time(), "step": 1}
            async with self._session.get("/api/v1/query_range", params=span) as response:
                answer = await response.json()
            assert answer["status"] == "success", (title, answer)
            for series in answer["data"]["result"]:
                legend = target["legendFormat"]
                for label in (
                    "instance",
                    "outcome",
                    "name",
                    "queue",
                    "kind",
                    "schedule",
                    "check",
                    "service",
                    "cell",
                ):
                    legend = legend.replace("{{" + label + "}}", series["metric"].get(label, ""))
                values = (float(value) for _, value in series["values"])
                found[legend.strip()] = [each for each in values if not math.isnan(each)]
        return found


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    (tmp_path / "backups").mkdir()
    async with LocalCluster(tmp_path, flags=[f"--backup-folder={tmp_path}/backups"]) as made:
        yield made


@pytest.fixture
async def dashboard(cluster: LocalCluster, tmp_path: Path) -> AsyncIterator[Dashboard]:
    job = {"job_name": "quorate", "static_configs": [{"targets": [n.http for n in cluster.nodes]}]}
    settings = {"global": {"scrape_interval": f"{SCRAPE_S}s"}, "scrape_configs": [job]}
    (tmp_path / "prometheus.yml").write_text(json.dumps(settings))
    (port,) = free_ports(1)
    flags = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/tsdb"]
    prometheus = Child(
        "prometheus", ["prometheus", *flags, f"--web.listen-address=127.0.0.1:{port}"], tmp_path, {}
    )
    await prometheus.start()
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
            yield Dashboard(session)
    finally:
        await prometheus.stop(30)


async def fail(client: Client, queue: str, count: int) -> None:
    for _ in range(count):
        await client.submit("simulate", {"fail_rate": 1}, queue=queue, max_retries=0)
    await asyncio.sleep(2 * RATE_INTERVAL_S)


async def run_workload(cluster: LocalCluster, client: Client) -> None:
    """60 jobs fail in three bursts: the first of their task, the first under a new leader, and the
    first in a queue that no worker names. 8 jobs take 10 s, and 5 wait for ever."""
    await cluster.worker("w", flags=["--queues=*"])
    await client.queues.pause("held")
    for _ in range(5):
        await client.submit("simulate", queue="held")
    await asyncio.sleep(3 * RATE_INTERVAL_S)
    await fail(client, "default", 20)
    for _ in range(8):
        await client.submit("simulate", {"execution_time_ms": 10_000})
    await asyncio.sleep(10 + 2 * RATE_INTERVAL_S)
    leader = await cluster.leader()
    await leader.kill()
    await cluster.leader(but=leader)
    await fail(client, "default", 20)
    await fail(client, "new", 20)


async def test_the_panels_show_a_known_workload_through_a_change_of_leader(
    cluster: LocalCluster, dashboard: Dashboard
) -> None:
    async with Client(cluster.urls, retry_seconds=60) as client:
        await run_workload(cluster, client)
        schedule = {"name": "simulate", "every_seconds": 3600}
        await client.transport.json("PUT", "/v1/schedules/hourly", schedule)
        await client.schedules.trigger("hourly")
        await asyncio.sleep(2 * RATE_INTERVAL_S)
    lines = dashboard.lines

    # With a point per second, the sum of a rate's points is the number of jobs.
    outcomes = await lines("Finished jobs by outcome")
    assert sum(outcomes["failed"]) == pytest.approx(60, rel=0.2)
    assert sum(outcomes["completed"]) == pytest.approx(9, rel=0.2)
    assert sum(outcomes["cancelled"]) == sum(outcomes["skipped"]) == 0
    assert sum((await lines("Failures by task"))["simulate"]) == pytest.approx(60, rel=0.2)
    median, *_ = (await lines("Job duration")).values()
    assert 10 <= max(median) <= 15
    assert all(max(each) < 10 for each in (await lines("Queue wait time")).values())
    assert (await lines("Waiting jobs"))["held"][-1] == 5
    assert (await lines("Age of the oldest ready job"))["held"][-1] > 60
    assert 0 < (await lines("Time since each schedule's last success"))["hourly"][-1] < 60
    workers, running, dead = (await lines("Workers, running jobs, dead letters")).values()
    assert (workers[-1], max(running), dead[-1]) == (1, 8, 60)
    leaderless = await lines("Time without a leader")
    assert [each[-1] for each in leaderless.values()].count(0) >= 2
    for title in ("Commit latency (p99)", "Free disk space", "Memory by kind", "Disk by kind"):
        assert max(max(each) for each in (await lines(title)).values()) > 0, title
    assert 0 < (await lines("Age of the newest backup"))["age"][-1] < 600
    assert [max(each) for each in (await lines("Time for which backups have failed")).values()] == [
        0
    ] * 3
    assert (await lines("Failing health checks"))["nodes that do not answer"][-1] == 1
    assert dashboard.unseen == set()

    await (await cluster.leader()).kill()
    await asyncio.sleep(25)
    (survivor,) = (node.http for node in cluster.nodes if node.is_running)
    assert (await lines("Failing health checks"))[f"{survivor} leader_contact"][-1] == 1
    assert (await lines("Time without a leader"))[survivor][-1] > 10
