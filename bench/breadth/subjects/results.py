"""Reading all results of a batch. The cost includes submitting and running the jobs."""

import asyncio

from bench.breadth.application import app, double, doubles
from bench.breadth.interfaces import Sdk
from bench.breadth.workload import SDK, Run, Setup, expect, workload
from quorate import Context

COUNTS = {10: 30, 2000: 1}


@workload("results.turn", "job", COUNTS, SDK, also_on=[Setup.THREE_NODES])
async def in_turn(run: Run, sdk: Sdk) -> None:
    results = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            jobs = await sdk.submit_many(double, range(run.size))
            results += [await sdk(job.result()) for job in jobs]
    expect(results, doubles(run.size) * run.count)


@workload("results.gather", "job", COUNTS)
async def gathered(run: Run, sdk: Sdk) -> None:
    results = []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            jobs = await sdk.submit_many(double, range(run.size))
            results += await asyncio.gather(*(job.result() for job in jobs))
    expect(results, doubles(run.size) * run.count)


@app.task()
async def parent(children: int, ctx: Context) -> list[int]:
    requests = [double.job(number, key=f"{ctx.job_id}/{number}") for number in range(children)]
    return [await job.result() for job in await app.submit_many(requests)]


@workload("results.parent", "job", COUNTS)
async def in_parent(run: Run, sdk: Sdk) -> None:
    with run.timed(run.count * run.size):
        results = [await sdk.result(parent, run.size) for _ in range(run.count)]
    expect(results, [doubles(run.size)] * run.count)
