"""Fleets with a broken worker or with bad inputs, in virtual time. They use only the public API, so
they also run on earlier releases."""

import asyncio
import errno
from collections import Counter
from random import Random
from typing import Any

from quorate import Context, Scheduler
from quorate.testing import simulated
from quorate.testing.simulation.process_task_tracking import PROCESS

RUN_SECONDS = 10
SLOTS = 8


def fail_on_first_worker() -> None:
    if PROCESS.get().name == "worker1":
        raise OSError(errno.ENOSPC, "No space left on device")


def statuses(world: Any) -> Counter[str]:
    return Counter(job.status for job in world.jobs)


async def functions_with_a_broken_step(
    seed: int, workers: int, count: int = 200, **options: Any
) -> Counter[str]:
    """Functions arrive at half load. With odd seeds, an earlier step succeeds on every worker."""
    app, rng = Scheduler(name="shop"), Random(seed)

    async def write() -> None:
        fail_on_first_worker()
        await asyncio.sleep(RUN_SECONDS)

    @app.task(**options)
    async def export(ctx: Context) -> None:
        if seed % 2:
            await ctx.run("read", asyncio.sleep, 0.1)
        await ctx.run("write", write)

    async with simulated(app, seed=seed, nodes=1, workers=workers, slots=SLOTS) as world:
        for _ in range(count):
            await export.submit()
            await world.run(rng.expovariate(0.5 * workers * SLOTS / RUN_SECONDS))
        await world.settle()
    return statuses(world)


async def jobs_of_which_some_are_empty(seed: int, load: float, count: int = 200) -> Counter[str]:
    """The broken worker completes the 30 % of jobs that have nothing to do."""
    app, rng = Scheduler(name="shop"), Random(seed)

    @app.task()
    async def export(is_empty: bool) -> None:
        if not is_empty:
            fail_on_first_worker()
            await asyncio.sleep(RUN_SECONDS)

    async with simulated(app, seed=seed, nodes=1, workers=4, slots=SLOTS) as world:
        for _ in range(count):
            await export.submit(rng.random() < 0.3)
            await world.run(rng.expovariate(load * 4 * SLOTS / (0.7 * RUN_SECONDS)))
        await world.settle()
    return statuses(world)


async def longest_waits_beside_bad_inputs(seed: int, seconds: int = 400) -> dict[str, float]:
    """Two healthy workers have 15 of 16 slots in long messages, and three bad messages arrive every
    100 seconds. Returns by task how long a short job has waited at most."""
    app, rng = Scheduler(name="shop"), Random(seed)
    loop = asyncio.get_running_loop
    waits = {"message": 0.0, "other": 0.0}
    ended: list[str] = []

    async def work(task: str, submitted_at: float) -> None:
        waits[task] = max(waits[task], loop().time() - submitted_at)
        await asyncio.sleep(0.1)

    @app.task(timeout=1_000)
    async def message(kind: str, submitted_at: float = 0) -> None:
        if kind == "bad":
            raise ValueError
        if kind == "short":
            await work("message", submitted_at)
            return
        await asyncio.sleep(rng.uniform(100, 600))
        ended.append(kind)

    @app.task()
    async def other(submitted_at: float) -> None:
        await work("other", submitted_at)

    async with simulated(app, seed=seed, nodes=1, workers=2, slots=SLOTS) as world:
        await message.submit_many(["long"] * 15)
        for second in range(seconds):
            while ended:
                await message.submit(ended.pop())
            if second % 100 == 40:
                await message.submit_many(["bad"] * 3)
            if rng.random() < 0.05:
                await message.submit("short", loop().time())
            if rng.random() < 0.2:
                await other.submit(loop().time())
            await world.run(1)
        await world.settle()
    return waits
