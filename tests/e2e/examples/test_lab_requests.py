"""Tests the lab's requests as its students type them into a shell, with curl and jq."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import LocalCluster
from tests.e2e.conftest import FLAGS, output_of

pytestmark = [
    pytest.mark.real,
    pytest.mark.timeout(240),
    pytest.mark.skipif(
        not (shutil.which("curl") and shutil.which("jq")), reason="the lab needs curl and jq"
    ),
]

POST = "curl -s -X POST http://localhost:8000/jobs -H 'Content-Type: application/json' -d"

FIRST = f"""{POST} '{{"name": "my-first-job", "job_type": "immediate",
  "payload": {{"action": "compute", "value": 42}}, "execution_time_ms": 2000}}'"""
BATCH = f"""for i in $(seq 1 10); do
  {POST} '{{"name": "batch-job-'$i'", "job_type": "immediate", "execution_time_ms": 1000}}' \\
    | jq -r '.id'
done"""
DELAYED = f"""{POST} '{{"name": "delayed-notification", "job_type": "delayed",
  "delay_seconds": 10, "payload": {{"message": "This was delayed!"}}}}'"""
LONG = f"""{POST} '{{"name": "long-running-job", "job_type": "immediate",
  "execution_time_ms": 30000, "max_retries": 3}}' | jq -r '.id'"""
FLAKY = f"""{POST} '{{"name": "flaky-job", "job_type": "immediate", "execution_time_ms": 500,
  "fail_rate": 0.7, "max_retries": 5}}' | jq -r '.id'"""
CRON = f"""{POST} '{{"name": "cron", "job_type": "recurring", "cron_expression": "* * * * *"}}'"""
REPORT = """curl -s -w '%{http_code}' -X POST http://localhost:8000/v1/jobs \\
  -d '{"name": "daily-report", "schedule": "0 0 * * *", "command": "python generate_report.py"}'"""


class Shell:
    """Runs shell lines, with `localhost:8000` replaced by the address of the test's node."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster

    async def run(self, line: str) -> str:
        line = line.replace("localhost:8000", self.cluster.nodes[0].http)
        return (await output_of("bash", "-c", f"set -eo pipefail; {line}")).strip()

    async def json(self, line: str) -> Any:
        return json.loads(await self.run(line))

    async def job(self, job_id: str) -> Any:
        return await self.json(f"curl -s http://localhost:8000/jobs/{job_id}")

    async def becomes(self, job_id: str, *statuses: str, attempt: int = 0) -> Any:
        async def reached() -> bool:
            job = await self.cluster.get(f"/jobs/{job_id}")
            return job["status"] in statuses and job["attempt"] >= attempt

        await self.cluster.until(reached, f"job {job_id} to be {statuses}", 120)
        return await self.job(job_id)


@pytest.fixture
async def shell(tmp_path: Path) -> AsyncIterator[Shell]:
    async with LocalCluster(tmp_path, nodes=1, flags=FLAGS) as cluster:
        await asyncio.gather(*(cluster.worker(f"worker-{i}") for i in (1, 2)))
        yield Shell(cluster)


async def test_jobs_of_the_first_exercises_run(shell: Shell) -> None:
    first = await shell.json(FIRST)
    assert (first["name"], first["status"], first["job_type"]) == (
        "my-first-job",
        "pending",
        "immediate",
    )
    assert first["payload"] == {"action": "compute", "value": 42}
    flaky = await shell.run(FLAKY)
    delayed = await shell.json(DELAYED)
    created, scheduled = (
        datetime.fromisoformat(delayed[name]) for name in ("created_at", "scheduled_at")
    )
    assert round((scheduled - created).total_seconds()) == 10
    assert (await shell.job(delayed["id"]))["status"] == "pending"
    batch = (await shell.run(BATCH)).split()
    assert len({*batch}) == 10
    ended = [await shell.becomes(job_id, "completed") for job_id in batch]
    assert [job["name"] for job in ended] == [f"batch-job-{i}" for i in range(1, 11)]
    assert len({job["worker_id"] for job in ended}) == 2
    assert (await shell.becomes(first["id"], "completed"))["attempt"] == 1
    ran = await shell.becomes(delayed["id"], "completed")
    assert ran["started_at"] >= delayed["scheduled_at"]
    # The last attempt may be a minute away. `test_lab.py` waits for a shorter series of retries.
    assert 1 <= (await shell.job(flaky))["attempt"] <= 6
    stats = await shell.json("curl -s http://localhost:8000/stats")
    assert stats["queue_length"] <= 1
    assert stats["active_workers"] == 2
    assert sum(stats["jobs_by_status"].values()) == 13


@pytest.mark.counts_work
async def test_a_long_job_moves_when_its_worker_is_killed(shell: Shell) -> None:
    job_id = await shell.run(LONG)
    job = await shell.becomes(job_id, "running")
    workers = await shell.json("curl -s http://localhost:8000/workers")
    name = next(w["name"] for w in workers if w["worker_id"] == job["worker_id"])
    await next(w for w in shell.cluster.workers if w.name == name).kill()
    moved = await shell.becomes(job_id, "running", attempt=2)
    assert moved["worker_id"] not in (None, job["worker_id"])
    assert "lost" in moved["error_message"]


async def test_recurring_jobs_report_their_next_run(shell: Shell) -> None:
    job = await shell.json(CRON)
    assert (job["job_type"], job["name"]) == ("recurring", "cron")
    assert job["next_run"].endswith(":00.000Z")
    answer = await shell.run(REPORT)
    report, status = json.loads(answer[:-3]), answer[-3:]
    assert (status, report["next_run"][10:]) == ("201", "T00:00:00.000Z")
    assert report["job_id"]


async def test_a_worker_written_with_curl_can_fail_and_complete_a_job(shell: Shell) -> None:
    base = "http://localhost:8000/v1"
    submit = f"""curl -s {base}/jobs -d '{{"name": "report", "retry": {{"base_seconds": 0.1}}}}'"""
    job_id = await shell.run(f"{submit} | jq -r .job_id")
    enlist = f"""curl -s {base}/workers -d '{{"tasks": ["report"], "speaks": []}}'"""
    worker = await shell.run(f"{enlist} | jq -r .worker_id")
    poll = f"""curl -s {base}/workers/{worker}/poll -d '{{"wait": 30}}' | jq -r '.jobs[0].job_id'"""
    put = f"curl -s -w '%{{http_code}}' -X PUT {base}/jobs/{job_id}"
    assert await shell.run(poll) == job_id
    assert await shell.run(f"""{put}/fail -d '{{"error": "Worker crashed"}}'""") == "204"
    assert await shell.run(poll) == job_id
    done = """{"status": "success", "output": "Report generated"}"""
    assert await shell.run(f"{put}/complete -d '{done}'") == "204"
    assert (await shell.becomes(job_id, "completed"))["attempt"] == 2
