"""P12: the time of statistics, list and single-job queries over millions of finished jobs.

A history is written without running its jobs, and a node in this process opens it. Each query is
repeated several times. Its CPU time is that of the whole process, which a busy machine changes
little. `held` is the longest stall of the event loop.
"""

import asyncio
import statistics
import sys
import time
from dataclasses import dataclass
from itertools import product
from pathlib import Path

from bench import synthetic_history
from bench.extreme_requests import Ask
from bench.harness import Result, Scale
from bench.loop import Watch, send
from quorate.node import Node, Settings
from quorate.testing import free_port

TIMES = 5
TARGET = "<= 300 ms"


@dataclass
class Answer:
    path: str
    wall_ms: float
    cpu_ms: float
    held_ms: float
    status: int


def statistics_paths() -> list[str]:
    reports = [
        f"/v1/stats/report?by={by}&span={span}&order={order}"
        for by, span, order in product(
            ("task", "queue", "tag", "tenant"), ("day", "month"), ("jobs", "slowest")
        )
    ]
    return [
        *reports, "/v1/stats/report.csv?span=month&limit=10000",
        "/v1/stats/series?span=hour", "/v1/stats/series?span=days", "/v1/stats/series/queues",
    ]  # fmt: skip


def list_paths(jobs: int) -> list[str]:
    """Return the dashboard's queries, and queries for rare, missing or old jobs."""
    filters = (
        "", "status=completed", "status=failed", "status=cancelled", "queue=queue-3",
        "name=task-7", "tag=gold", "status=failed&name=task-7", "name=rare", "name=none",
        "queue=queue-3&name=task-7",  # both exist, but never together
        "queue=queue-0&name=rare&status=failed", "queue=queue-3&tag=gold&status=failed",
        "queue=queue-3&tag=none&status=failed",
    )  # fmt: skip
    return [
        *(f"/v1/jobs?limit=50&{each}" for each in filters),
        *(f"/v1/jobs/{job_id}" for job_id in (jobs // 10, jobs // 2, jobs)),
        f"/v1/jobs/{jobs // 3}/timeline", f"/v1/jobs/{jobs // 3}/why",
        "/v1/jobs/count", "/v1/jobs/count?name=task-7", "/v1/dlq/groups", "/v1/stats",
    ]  # fmt: skip


async def measure(scale: Scale, folder: Path) -> list[Result]:
    path, jobs = folder / "history.sqlite", scale.finished
    if not path.exists():
        synthetic_history.write(path, jobs, round(time.time() * 1000))
        synthetic_history.sum_up(path)
    raft, http = free_port(), free_port()
    settings = Settings(
        http=f"127.0.0.1:{http}", listen=f"127.0.0.1:{raft}", data=folder, fsync=False
    )
    watch = Watch()
    async with Node(settings) as node:
        await node.ready()
        node.raft.state.next_job_id = jobs + 1  # as if it had run them
        with watch.on():
            groups = {
                "statistics": [await _ask(http, watch, each) for each in statistics_paths()],
                "lists and single jobs": [
                    await _ask(http, watch, each) for each in list_paths(jobs)
                ],
            }
    size = path.stat().st_size / jobs
    return [_result(what, found, jobs, size) for what, found in groups.items()]


async def _ask(port: int, watch: Watch, path: str) -> Answer:
    """Request a path `TIMES` times, and return the median times."""
    walls, cpus, status = [], [], 0
    watch.read()
    for _ in range(TIMES):
        wall_s, cpu_s = time.perf_counter(), time.process_time()
        status = await asyncio.to_thread(send, port, Ask("", "GET", path))
        walls.append((time.perf_counter() - wall_s) * 1000)
        cpus.append((time.process_time() - cpu_s) * 1000)
    held_ms, _ = watch.read()
    answer = Answer(path, statistics.median(walls), statistics.median(cpus), held_ms, status)
    print(
        f"  {answer.wall_ms:6.0f} ms, cpu {answer.cpu_ms:5.0f} ms, held {held_ms:4.0f} ms ",
        f" {status} {path}",
        file=sys.stderr,
        flush=True,
    )
    return answer


def _result(what: str, found: list[Answer], jobs: int, row_bytes: float) -> Result:
    slowest = max(found, key=lambda each: each.wall_ms)
    figures = {
        "slowest": f"{slowest.wall_ms:.0f} ms ({slowest.path})",
        "cpu": f"{max(each.cpu_ms for each in found):.0f} ms",
        "held": f"{max(each.held_ms for each in found):.0f} ms",
        "file": f"{row_bytes:.0f} B/job",
    }
    holds = all(each.status == 200 for each in found)
    return Result("P12", f"{what} of {jobs:,} finished jobs", figures, TARGET, holds)
