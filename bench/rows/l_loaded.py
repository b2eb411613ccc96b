"""L: the latency from submission to start, as in P4, under a steady load of other jobs."""

import asyncio
from pathlib import Path

import aiohttp

from bench.background import BATCHES_PER_S, beside
from bench.harness import QUIET, Result, Scale, replicas_equal, summary_ms
from bench.probe import probed
from bench.start_latency import RATE, by_post, submitted, to_start_ms
from bench.throughput import SLOTS
from chaos.live.processes import LocalCluster

LOADS_PER_S = (2_000, 10_000)
TARGET = "compare with P4"


async def measure(scale: Scale, folder: Path) -> list[Result]:
    results = []
    for per_s in LOADS_PER_S:
        async with LocalCluster(folder / str(per_s), flags=QUIET) as cluster:
            await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
            results.append(await _beside(cluster, per_s, int(scale.latency_seconds * RATE)))
    return results


async def _beside(cluster: LocalCluster, per_s: int, count: int) -> Result:
    leader = await cluster.leader()
    connector = aiohttp.TCPConnector(limit=0)
    async with probed(leader.url) as answers, aiohttp.ClientSession(connector=connector) as session:
        async with beside(session, leader.url, per_s) as load:
            await asyncio.sleep(1.0)  # Let the load build up.
            sent_at = await submitted(by_post(session, leader.url), count)
        latencies = await to_start_ms(cluster, sent_at)

    async def all_done() -> bool:
        return (await cluster.jobs())["completed"] == load.accepted + count

    await cluster.until(all_done, "every accepted job to be completed", 60)
    figures = {
        **summary_ms(latencies),
        "load": str(load),
        "longest /livez": f"{answers.at_ms(100):.1f} ms",
    }
    what = f"submit to start at {RATE}/s beside {per_s:,} jobs/s in {BATCHES_PER_S} batches"
    return Result("L", what, figures, TARGET, await replicas_equal(cluster))
