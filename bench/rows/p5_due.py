"""P5: the delay from due time to start with many pending timers, with and without other load."""

from datetime import datetime
from pathlib import Path
from typing import Any

import aiohttp

from bench.background import beside
from bench.harness import (
    QUIET,
    Result,
    Scale,
    batch_body,
    job_json,
    post_batch,
    replicas_equal,
    rss_mb,
    summary_ms,
)
from bench.throughput import SLOTS
from chaos.live.processes import LocalCluster, NodeChild

BATCH = 1_000
PROBES = 300
FAR_SECONDS = 86_400
LOAD_PER_S = 2_000


async def measure(scale: Scale, folder: Path) -> list[Result]:
    async with LocalCluster(folder, flags=QUIET) as cluster, aiohttp.ClientSession() as session:
        await cluster.worker("w1", "bench.tasks:app", slots=SLOTS)
        leader = await cluster.leader()
        for number in range(scale.timers // BATCH):
            delay = f',"delay_seconds":{FAR_SECONDS + number}'
            await post_batch(session, leader.url, batch_body(BATCH, "noop", 100, delay))
        alone = await _late_ms(cluster, session, leader)
        async with beside(session, leader.url, LOAD_PER_S) as load:
            loaded = await _late_ms(cluster, session, leader)
        memory = {"node RSS": f"{max(rss_mb(cluster))} MiB"}

        async def rests() -> bool:
            stats: Any = await cluster.get("/v1/stats")
            counts = stats["jobs_by_status"]
            return bool(counts["completed"] == others and counts["pending"] == pending)

        pending, others = scale.timers // BATCH * BATCH, 2 * PROBES + load.accepted
        await cluster.until(rests, "only the timers to be left, all others completed", 60)
        equal = await replicas_equal(cluster)
    return [
        _result("P5", f"{pending:,} timers pending", alone, memory, equal),
        _result(
            "P5L",
            f"{pending:,} timers pending, {LOAD_PER_S:,} jobs/s beside",
            loaded,
            {"load": str(load)},
            equal,
        ),
    ]


async def _late_ms(
    cluster: LocalCluster, session: aiohttp.ClientSession, leader: NodeChild
) -> list[float]:
    """How much later than due each probe started."""
    ids = []
    for number in range(PROBES):
        delay = f',"delay_seconds":{1 + number * 0.01:.3f}'
        body = job_json("stamp", 100, delay)
        headers = {"Content-Type": "application/json"}
        async with session.post(f"{leader.url}/v1/jobs", data=body, headers=headers) as answer:
            ids.append((await answer.json())["job_id"])
    late = []
    for job_id in ids:
        job = await cluster.get(f"/v1/jobs/{job_id}?wait=20", leader)
        due = datetime.fromisoformat(job["scheduled_at"]).timestamp()
        late.append((job["output"] - due) * 1000)
    return late


def _result(row: str, what: str, late: list[float], more: dict[str, str], equal: bool) -> Result:
    figures = {**summary_ms(late), **more}
    holds = min(late) >= -1 and equal
    return Result(row, f"due to start, {what}", figures, "p99 <= 25 ms", holds)
