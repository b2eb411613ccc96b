"""P16: the latency of saving a step of a durable function, compared with a submission.

Both wait for a majority of disks. One function alternates them, so they are comparable on a busy
machine. Then 100 functions save steps concurrently. Finally, event latency is measured for a
function that waits on its worker, and for one that is suspended while it waits.
"""

import asyncio
import time
from pathlib import Path
from typing import Any

from bench.harness import QUIET, Result, Scale, quantile, replicas_equal
from bench.usage import usage_of
from chaos.live.processes import LocalCluster
from quorate import Client

TURNS_PER_S = 100  # An estimate, used to size the run.
SIDE_BY_SIDE, STEPS = 100, 100
EVENTS = 30
PAUSE_S = 0.3  # Time for the function to wait again, and to leave its worker if it does.
TARGET = "p50 <= 1.3 x submit, 10,000 steps/s"


async def measure(scale: Scale, folder: Path) -> list[Result]:
    async with LocalCluster(folder, flags=QUIET) as cluster, Client(cluster.urls) as client:
        await cluster.worker("w1", "bench.tasks:app", slots=SIDE_BY_SIDE)
        turns = round(scale.latency_seconds * TURNS_PER_S)
        await _result(client, "step_and_submit", [20, cluster.urls])
        took = await _result(client, "step_and_submit", [turns, cluster.urls])
        step_us, submit_us = (quantile(each, 0.5) for each in zip(*took, strict=True))
        before_s, began = _cpu_s(cluster), time.perf_counter()
        runs = [_result(client, "save_steps", STEPS) for _ in range(SIDE_BY_SIDE)]
        done = sum(await asyncio.gather(*runs))
        rate = done / (time.perf_counter() - began)
        cpu_us = [
            (after - before) / done * 1e6
            for after, before in zip(_cpu_s(cluster), before_s, strict=True)
        ]
        stays_s, enters_s = [await _heard_s(client, leaves=leaves) for leaves in (False, True)]
        equal = await replicas_equal(cluster)
    figures = {
        "ratio": f"{step_us / submit_us:.2f}",
        "a step": f"p50 {step_us / 1000:.2f} ms",
        "submit": f"p50 {submit_us / 1000:.2f} ms",
        "side by side": f"{rate:,.0f} steps/s",
        "cpu": f"worker {cpu_us[-1]:.0f} us a step, busiest node {max(cpu_us[:-1]):.0f} us",
        "event to the next line": f"p50 {stays_s * 1000:.1f} ms",
        "entered anew": f"p50 {enters_s * 1000:.1f} ms",
    }
    holds = equal and done == STEPS * SIDE_BY_SIDE
    return [Result("P16", "steps of functions", figures, TARGET, holds)]


def _cpu_s(cluster: LocalCluster) -> list[float]:
    """Return the CPU time of each node, followed by that of the worker."""
    return [usage_of(each.pid).cpu_s for each in [*cluster.nodes, *cluster.workers]]


async def _result(client: Client, task: str, payload: Any, **options: Any) -> Any:
    return await (await client.submit(task, payload, **options)).result(timeout=600)


async def _heard_s(client: Client, *, leaves: bool) -> float:
    """Return the median time from sending an event until the waiting function continues."""
    event = f"go:{leaves}"
    keys = {"customer": "one"} if leaves else {}  # With a key, a waiting function leaves at once.
    hearing = asyncio.create_task(_result(client, "hear", [EVENTS, event], keys=keys))
    for _ in range(EVENTS):
        await asyncio.sleep(PAUSE_S)
        await client.events.send(event, time.time())
    return quantile(await hearing, 0.5)
