"""P9: the time from process start to readiness for a node with many pending jobs.

It also reports the memory per job, on the nodes that received the jobs and on the restarted node.

P9S is the same time for a single node that has finished many jobs, each from a request of its own.
"""

import asyncio
import signal
import time
from pathlib import Path

import aiohttp

from bench.harness import (
    QUIET,
    Result,
    Scale,
    batch_body,
    post_batch,
    production_flags,
    replicas_equal,
)
from bench.usage import rss_bytes
from chaos.live.processes import LocalCluster, shown_key

BATCH = 1_000
SINGLE_JOBS = {"quick": 30_000, "full": 250_000}
CALLERS = 8


async def measure(scale: Scale, folder: Path) -> list[Result]:
    async with LocalCluster(folder, flags=QUIET) as cluster:
        empty = max(rss_bytes(node.pid) for node in cluster.nodes)
        results = [await _restart(cluster, "P9", empty, scale.restart_jobs, scale.restart_jobs)]
        if scale.many_jobs:
            more = scale.many_jobs - scale.restart_jobs
            results.append(await _restart(cluster, "P9L", empty, more, scale.many_jobs))
    return [*results, *await after_single_jobs(SINGLE_JOBS[scale.name], folder / "single")]


async def after_single_jobs(jobs: int, folder: Path) -> list[Result]:
    folder.mkdir()
    results = []
    async with LocalCluster(folder, nodes=1, flags=[*QUIET, *production_flags()]) as cluster:
        (node,) = cluster.nodes
        worker = await cluster.worker("w", "bench.tasks:app", slots=64)
        began = time.perf_counter()
        await _submit_singly(node.url, jobs)
        await cluster.finished(120)
        rate = jobs / (time.perf_counter() - began)
        await worker.kill()
        for fault in (signal.SIGKILL, signal.SIGTERM):
            node.signal(fault)
            await node.wait()
            began = time.perf_counter()
            await cluster.start_nodes()
            figures = {
                "ready after": f"{time.perf_counter() - began:.2f} s",
                "the jobs ran at": f"{rate:,.0f} jobs/s",
            }
            holds = (await cluster.jobs())["completed"] == jobs
            what = f"restart after {jobs:,} finished single jobs and {fault.name}"
            results.append(Result("P9S", what, figures, "<= 5 s at 250,000", holds))
    return results


async def _submit_singly(url: str, jobs: int) -> None:
    numbers = iter(range(jobs))

    async def call(session: aiohttp.ClientSession) -> None:
        for number in numbers:
            job = {"name": "noop", "payload": str(number)}
            headers = {"Idempotency-Key": f"restart-{number}"}
            async with session.post(f"{url}/v1/jobs", json=job, headers=headers) as response:
                await response.read()

    async with aiohttp.ClientSession(headers=shown_key(), raise_for_status=True) as session:
        await asyncio.gather(*(call(session) for _ in range(CALLERS)))


async def _restart(cluster: LocalCluster, row: str, empty: int, more: int, jobs: int) -> Result:
    """Submit `more` jobs for a total of `jobs`, and restart. `empty` is an empty node's RSS."""
    leader = await cluster.leader()
    body = batch_body(BATCH, "noop")
    async with aiohttp.ClientSession() as session:
        for _ in range(more // BATCH):
            await post_batch(session, leader.url, body)
    follower = next(node for node in cluster.nodes if node is not leader)
    await follower.kill()
    started = time.perf_counter()
    await follower.start()
    await cluster.ready(120)
    seconds = time.perf_counter() - started
    pending = (await cluster.jobs())["pending"]
    holds = pending == jobs and await replicas_equal(cluster)
    others = max(rss_bytes(node.pid) for node in cluster.nodes if node is not follower)
    figures = {
        "ready after": f"{seconds:.2f} s",
        "memory": f"{(others - empty) / jobs:.0f} B a job",
        "of the restarted node": f"{(rss_bytes(follower.pid) - empty) / jobs:.0f} B a job",
    }
    what = f"restart of a node with {jobs:,} jobs"
    return Result(row, what, figures, "<= 5 s at 1,000,000", holds)
