"""P14: the latency of one hop in a workflow chain, from the start of a step to that of the next.

Each step is a no-op job, so a hop consists of its report, the log entry that ends it and starts the
next step, and the delivery to the worker. Chains run sequentially on an idle cluster, alternating
with sequential single jobs. Submission to start is an equally long path, so the two figures are
comparable even on a busy machine.
"""

import time
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp

from bench.harness import QUIET, Result, Scale, quantile, replicas_equal, summary_ms
from bench.start_latency import by_post, to_start_ms
from bench.usage import usage_of
from chaos.live.processes import LocalCluster
from quorate import Client

STEPS, WARM_UP_CHAINS = 50, 4
HOPS_PER_S = 200  # An estimate, used to size the run.
TARGET = "p50 <= 3 ms"
CHAIN = [
    {"id": f"s{n}", "name": "stamp", "payload": "", "after": [f"s{n - 1}"] if n else []}
    for n in range(STEPS)
]


async def measure(scale: Scale, folder: Path) -> list[Result]:
    async with (
        LocalCluster(folder, flags=QUIET) as cluster,
        Client(cluster.urls) as client,
        aiohttp.ClientSession() as session,
    ):
        await cluster.worker("w1", "bench.tasks:app", slots=10)
        submit = by_post(session, (await cluster.leader()).url)
        for _ in range(WARM_UP_CHAINS):
            await _starts(client)
        chains = max(round(scale.latency_seconds * HOPS_PER_S / STEPS), 1)
        starts, singles_ms, cpu_s = list[list[Any]](), list[float](), 0.0
        for _ in range(chains):
            before_s = _cpu_s(cluster)
            starts.append(await _starts(client))
            cpu_s += _cpu_s(cluster) - before_s
            for _ in range(STEPS):
                sent_at = time.time()
                singles_ms += await to_start_ms(cluster, {await submit(): sent_at})
        equal = await replicas_equal(cluster)
    hops_ms = [(b - a) * 1000 for of_chain in starts for a, b in pairwise(of_chain)]
    cpu = {"cpu of nodes and worker": f"{cpu_s / len(hops_ms) * 1e6:,.0f} us a hop"}
    single = {"submit to start": f"p50 {quantile(singles_ms, 0.5):.2f} ms"}
    what = f"chains of {STEPS} steps"
    return [Result("P14", what, {**summary_ms(hops_ms), **single, **cpu}, TARGET, equal)]


async def _starts(client: Client) -> list[Any]:
    """Run one chain, and return each step's start time. A failed step gives None, an error."""
    run = await client.workflows.submit("chain", CHAIN)
    ended = await client.workflows.get(run.id, wait=60)
    return [step.output for step in ended.steps]


def _cpu_s(cluster: LocalCluster) -> float:
    return sum(usage_of(each.pid).cpu_s for each in [*cluster.nodes, *cluster.workers])
