"""P9: the time from process start to readiness for a node with many pending jobs.

It also reports the memory per job, on the nodes that received the jobs and on the restarted node.
"""

from __future__ import annotations

import time
from pathlib import Path

import aiohttp

from bench.harness import QUIET, Result, Scale, batch_body, post_batch, replicas_equal
from bench.usage import rss_bytes
from chaos.live.processes import LocalCluster

BATCH = 1_000


async def measure(scale: Scale, folder: Path) -> list[Result]:
    async with LocalCluster(folder, flags=QUIET) as cluster:
        empty = max(rss_bytes(node.pid) for node in cluster.nodes)
        results = [await _restart(cluster, "P9", empty, scale.restart_jobs, scale.restart_jobs)]
        if scale.many_jobs:
            more = scale.many_jobs - scale.restart_jobs
            results.append(await _restart(cluster, "P9L", empty, more, scale.many_jobs))
    return results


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
