"""Submits single jobs at a steady rate, and measures the latency from submission to start."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

import aiohttp

from bench.harness import job_json
from chaos.live.processes import LocalCluster

RATE = 200
HEADERS = {"Content-Type": "application/json"}

Submit = Callable[[], Awaitable[str]]


async def paced(act: Callable[[], Coroutine[Any, Any, None]], count: int) -> None:
    """Start `act` `count` times at `RATE` per second, without waiting for earlier calls."""
    start = time.perf_counter()
    async with asyncio.TaskGroup() as group:
        for number in range(count):
            await asyncio.sleep(max(start + number / RATE - time.perf_counter(), 0))
            group.create_task(act())


def by_post(session: aiohttp.ClientSession, url: str) -> Submit:
    """Return a function that submits with a plain POST to one node, without the SDK's overhead."""
    body = job_json("stamp")

    async def submit() -> str:
        async with session.post(f"{url}/v1/jobs", data=body, headers=HEADERS) as answer:
            return str((await answer.json())["job_id"])

    return submit


async def submitted(submit: Submit, count: int) -> dict[str, float]:
    """Return the time just before each submission, by job id. `submit` submits a `stamp` job."""
    sent_at: dict[str, float] = {}

    async def one() -> None:
        before = time.time()
        sent_at[await submit()] = before

    await paced(one, count)
    return sent_at


async def to_start_ms(cluster: LocalCluster, sent_at: Mapping[str, float]) -> list[float]:
    """Return each job's ms from submission to start. Raises RuntimeError if a job did not run."""
    leader, took_ms = await cluster.leader(), []
    for job_id, at in sent_at.items():
        job = await cluster.get(f"/v1/jobs/{job_id}?wait=10", leader)
        if not isinstance(job["output"], float):
            raise RuntimeError(f"job {job_id} did not run: {job}")
        took_ms.append((job["output"] - at) * 1000)
    return took_ms
