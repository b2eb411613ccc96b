"""Limits, budgets, fair queues and locks. The size is the number of jobs in one submission."""

import os
from collections.abc import Callable
from typing import Any

from bench.breadth.application import app, double
from bench.breadth.interfaces import Sdk
from bench.breadth.subjects.jobs import expect_doubles
from bench.breadth.workload import Run, Setup, expect, workload
from quorate import Context, Task

COUNTS = {1: 80, 500: 3}
CUSTOMERS = 100
NEVER_REACHED = 1_000_000
IS_DECLARED = os.environ.get("BREADTH_SETUP") == Setup.DECLARED_LIMIT

if IS_DECLARED:
    app.limit("customer", concurrency=NEVER_REACHED)


async def _time_jobs(
    run: Run, sdk: Sdk, task: Task[int], options: Callable[[int], dict[str, Any]]
) -> None:
    """Times jobs that double their number, and that get their options from it."""
    jobs = run.count * run.size
    with run.timed(jobs):
        for first in range(0, jobs, run.size):
            numbers = range(first, first + run.size)
            requests = [task.job(n, tags=[run.token], **options(n)) for n in numbers]
            handles = await app.submit_many(requests)
            await handles[-1].result()
        await sdk.drain(task.options.get("queue", "default"))
    await expect_doubles(sdk, jobs, tag=run.token)


def _by_customer(key: str) -> Callable[[int], dict[str, Any]]:
    return lambda number: {"keys": {key: f"c{number % CUSTOMERS}"}}


@workload(
    "limits.calls",
    "job",
    {1: 80, 500: 12},
    setup=Setup.OPERATOR_LIMIT,
    also_on=[Setup.DECLARED_LIMIT],
)
async def calls(run: Run, sdk: Sdk) -> None:
    await sdk.result(double, 1)  # The worker has made its declarations by then.
    if not IS_DECLARED:
        await sdk.client.limits.set("customer", concurrency=NEVER_REACHED)
    await _time_jobs(run, sdk, double, _by_customer("customer"))


@workload("limits.concurrency", "job", COUNTS, also_on=[Setup.THREE_NODES])
async def concurrency(run: Run, sdk: Sdk) -> None:
    await sdk.client.limits.set("account", concurrency=1)
    await _time_jobs(run, sdk, double, _by_customer("account"))


@workload("limits.rate", "job", COUNTS)
async def rate(run: Run, sdk: Sdk) -> None:
    await sdk.client.limits.set("host", rate=f"{NEVER_REACHED}/s")
    await _time_jobs(run, sdk, double, _by_customer("host"))


@app.task(concurrency=64, adaptive=True, breaker=5)
async def guarded_double(number: int) -> int:
    return 2 * number


@workload("limits.adaptive-breaker", "job", COUNTS)
async def adaptive_breaker(run: Run, sdk: Sdk) -> None:
    await _time_jobs(run, sdk, guarded_double, lambda number: {})


@app.task(queue="fair")
async def fair_double(number: int) -> int:
    return 2 * number


@workload("limits.fair", "job", COUNTS)
async def fair(run: Run, sdk: Sdk) -> None:
    await sdk.client.queues.change("fair", fair_by="team")
    await _time_jobs(run, sdk, fair_double, _by_customer("team"))


@app.task(queue="windowed")
async def windowed_double(number: int) -> int:
    return 2 * number


@workload("limits.windows", "job", COUNTS)
async def windows(run: Run, sdk: Sdk) -> None:
    always = ["06:00-22:00", "22:00-06:00"]
    await sdk.client.queues.change("windowed", windows=always, timezone="Europe/Berlin")
    await _time_jobs(run, sdk, windowed_double, lambda number: {})


@app.task()
async def charged_double(number: int, ctx: Context) -> int:
    ctx.used("plan", 3)
    return 2 * number


@workload("limits.budget", "job", COUNTS, also_on=[Setup.THREE_NODES])
async def budget(run: Run, sdk: Sdk) -> None:
    await sdk.client.limits.set("plan", budget=f"{NEVER_REACHED}/month")
    options = {"keys": {"plan": run.token}, "costs": {"plan": 10}}
    await _time_jobs(run, sdk, charged_double, lambda number: options)
    expect((await sdk.client.limits.get("plan", run.token)).spent, 3 * run.count * run.size)


@workload("locks.job", "job", {1: 80, 500: 1})
async def job_lock(run: Run, sdk: Sdk) -> None:
    await _time_jobs(run, sdk, double, lambda number: {"locks": [f"db:{number % CUSTOMERS}"]})


@workload("locks.block", "lock", {1: 80}, also_on=[Setup.THREE_NODES])
async def lock_block(run: Run, sdk: Sdk) -> None:
    fences = []
    with run.timed(run.count):
        for _ in range(run.count):
            async with app.lock(run.token) as lock:
                fences.append(lock.fence)
    expect(fences, sorted(set(fences)))
