"""K: the rate that one web process sustains with its API key, if all settings are the defaults.

As in docs/run/deploy.md, the nodes require keys, and an application submits one job per call
with a submitter's key. The run ends at the first refusal. The time for which the key must then wait
counts as part of the run, so a quota shows in the rate.
"""

import time
from pathlib import Path

from bench.harness import QUIET, Result, Scale, replicas_equal
from chaos.live.api_keys import requiring_keys
from chaos.live.processes import LocalCluster
from quorate import Client, QueueFull, Scheduler

PAYLOAD = "x" * 98
TARGET = "no refusal"
FINISH_S = 120.0


async def measure(scale: Scale, folder: Path) -> list[Result]:
    with requiring_keys():
        async with LocalCluster(folder, flags=QUIET) as cluster:
            return [await through_one_key(cluster, scale.singles)]


async def through_one_key(cluster: LocalCluster, jobs: int) -> Result:
    """Submit up to `jobs` jobs with a new key, and run them on a worker with another key."""
    async with Client(cluster.urls) as admin:
        web = await admin.access.create("web", role="submitter")
        workers = await admin.access.create("workers", role="worker")
    await cluster.worker("w1", "bench.tasks:app", slots=100, env={"QUORATE_KEY": workers.key})
    app = Scheduler(cluster.urls, name="bench", key=web.key)
    started = time.perf_counter()
    accepted, refusal = await _submit_until_refused(app, jobs)
    seconds = time.perf_counter() - started
    await app.close()
    wait_s = refusal.retry_after if refusal else 0.0
    figures = {
        "rate": f"{accepted / (seconds + wait_s):,.1f} jobs/s",
        "accepted": f"{accepted:,} of {jobs:,} in {seconds:.1f} s",
        "refused for": f"{wait_s:.0f} s",
        "refusal": str(refusal or "none"),
    }
    completed = (await cluster.finished(FINISH_S))["completed"]
    holds = completed == accepted > 0 and await replicas_equal(cluster)
    return Result("K", "single submits with one API key, default quotas", figures, TARGET, holds)


async def _submit_until_refused(app: Scheduler, jobs: int) -> tuple[int, QueueFull | None]:
    for accepted in range(jobs):
        try:
            await app.submit("noop", PAYLOAD)
        except QueueFull as refusal:
            return accepted, refusal
    return jobs, None
