"""Background load: submits batches of jobs at a steady rate while something else is measured."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass

import aiohttp

from bench.harness import batch_body, post_batch

BATCHES_PER_S = 50


@dataclass
class Background:
    """The load that the cluster accepted. It is final when the `beside` block has ended."""

    accepted: int = 0
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.accepted / self.seconds:,.0f} jobs/s"


@contextlib.asynccontextmanager
async def beside(
    session: aiohttp.ClientSession, url: str, jobs_per_s: int
) -> AsyncIterator[Background]:
    """Submit batches at a steady rate during the block, without waiting for responses. A refused
    batch ends the block with its error, so that a result without load cannot pass as loaded."""
    load, ended, jobs = Background(), asyncio.Event(), jobs_per_s // BATCHES_PER_S
    body = batch_body(jobs, "noop")

    async def post() -> None:
        await post_batch(session, url, body)
        load.accepted += jobs

    async def run() -> None:
        started, sent = time.perf_counter(), 0
        async with asyncio.TaskGroup() as posts:
            while not ended.is_set():
                posts.create_task(post())
                sent += 1
                await asyncio.sleep(max(started + sent / BATCHES_PER_S - time.perf_counter(), 0))
        load.seconds = time.perf_counter() - started

    async with asyncio.TaskGroup() as group:
        group.create_task(run())
        try:
            yield load
        finally:
            ended.set()
