"""Jobs and their options. A single job is submitted after the result of the one before it."""

import json

from bench.breadth.application import app, double, doubles, length
from bench.breadth.interfaces import Cli, Http, Sdk
from bench.breadth.workload import (
    ASYNC_AND_KIT,
    SDK,
    SDK_AND_KIT,
    Interface,
    Run,
    Setup,
    expect,
    workload,
)
from quorate import Batch, Context, Retry

CLUSTERS = (Setup.THREE_NODES, Setup.CELLS)


@workload("jobs.single", "job", {100: 150, 100_000: 40}, SDK_AND_KIT, also_on=CLUSTERS)
async def single(run: Run, sdk: Sdk) -> None:
    text = "x" * run.size
    with run.timed(run.count):
        lengths = [await sdk.result(length, text) for _ in range(run.count)]
    expect(lengths, [run.size] * run.count)


@workload("jobs.single", "job", {100: 80, 100_000: 40}, [Interface.HTTP], also_on=CLUSTERS)
async def single_over_http(run: Run, http: Http) -> None:
    body = {"name": "length", "payload": "x" * run.size}
    lengths = []
    with run.timed(run.count):
        for _ in range(run.count):
            job_id = http.post("/v1/jobs", body)["job_id"]
            lengths.append(http.get(f"/v1/jobs/{job_id}?wait=30s")["output"])
    expect(lengths, [run.size] * run.count)


@workload("jobs.single", "job", {100: 2}, [Interface.CLI])
async def single_from_cli(run: Run, cli: Cli) -> None:
    payload = json.dumps("x" * run.size)
    with run.timed(run.count):
        answers = [
            cli("submit", "length", "--payload", payload, "--wait") for _ in range(run.count)
        ]
    expect([answer["output"] for (answer,) in answers], [run.size] * run.count)


async def expect_doubles(sdk: Sdk, count: int, **filters: object) -> None:
    """Checks that the filters match exactly the completed jobs `double(n)` for `range(count)`."""
    jobs = await sdk.jobs(**filters)
    expect([job.status for job in jobs], ["completed"] * count)
    expect(sorted(job.output for job in jobs), doubles(count))


@workload("jobs.batch", "job", {10: 100, 2000: 2}, SDK, also_on=CLUSTERS)
async def batch(run: Run, sdk: Sdk) -> None:
    jobs = run.count * run.size
    with run.timed(jobs):
        for first in range(0, jobs, run.size):
            await sdk.submit_many(double, range(first, first + run.size), tags=[run.token])
        await sdk.drain()
    await expect_doubles(sdk, jobs, tag=run.token)


@workload("jobs.batch", "job", {10: 100, 2000: 2}, [Interface.HTTP])
async def batch_over_http(run: Run, http: Http) -> None:
    jobs = [
        {"name": "double", "payload": number, "tags": [run.token]}
        for number in range(run.count * run.size)
    ]
    with run.timed(len(jobs)):
        for first in range(0, len(jobs), run.size):
            http.post("/v1/jobs/batch", jobs[first : first + run.size])
        await http.sdk.drain()
    await expect_doubles(http.sdk, len(jobs), tag=run.token)


@workload("jobs.options", "job", {1: 80, 20: 60}, SDK_AND_KIT)
async def options(run: Run, sdk: Sdk) -> None:
    """The size is the number of metadata entries."""
    metadata = {f"field{number}": run.token for number in range(run.size)}
    shared = {"metadata": metadata, "priority": "high", "description": "An invoice"}
    with run.timed(run.count):
        results = [
            await sdk.result(double, number, key=f"{run.token}-{number}", **shared)
            for number in range(run.count)
        ]
    expect(results, doubles(run.count))


@workload("jobs.debounce", "submission", {100: 150}, SDK)
async def debounce(run: Run, sdk: Sdk) -> None:
    shared = {"key": run.token, "on_conflict": "after", "delay": "1h"}
    with run.timed(run.count):
        jobs = [await sdk.submit(length, "x" * run.size, **shared) for _ in range(run.count)]
    expect(len({job.id for job in jobs}), 1)
    await sdk(jobs[0].cancel())


@workload("jobs.cancel-previous", "submission", {100: 150, 100_000: 40}, SDK)
async def cancel_previous(run: Run, sdk: Sdk) -> None:
    shared = {"key": run.token, "on_conflict": "cancel_previous"}
    text = "x" * run.size
    with run.timed(run.count):
        jobs = [await sdk.submit(length, text, delay="1h", **shared) for _ in range(run.count - 1)]
        result = await sdk.result(length, text, **shared)
    expect(result, run.size)
    expect({await sdk(job.status()) for job in jobs}, {"cancelled"})


@app.task(max_retries=20, retry=Retry(strategy="fixed", base_seconds=0.001, jitter=False))
async def fail_until(attempt: int, ctx: Context) -> int:
    if ctx.attempt < attempt:
        raise ValueError("not yet")
    return ctx.attempt


@workload("jobs.retry", "attempt", {2: 100, 10: 30}, ASYNC_AND_KIT)
async def retry(run: Run, sdk: Sdk) -> None:
    with run.timed(run.count * run.size):
        jobs = await sdk.submit_many(fail_until, [run.size] * run.count)
        attempts = [await sdk(job.result()) for job in jobs]
    expect(attempts, [run.size] * run.count)


@workload("jobs.dependencies", "job", {1: 50, 500: 2}, ASYNC_AND_KIT)
async def dependencies(run: Run, sdk: Sdk) -> None:
    results = []
    with run.timed(run.count * (run.size + 1)):
        for number in range(run.count):
            earlier = await sdk.submit_many(double, range(run.size))
            results.append(await sdk.result(double, number, depends_on=earlier))
    expect(results, doubles(run.count))


@app.task()
def report_progress(rows: int, ctx: Context) -> None:
    for row in range(rows):
        ctx.log(f"row {row}")
        ctx.progress((row + 1) / rows)
        ctx.checkpoint(row + 1)


@workload("jobs.progress", "row", {1: 80, 1000: 5})
async def progress(run: Run, sdk: Sdk) -> None:
    """A task logs, reports its progress and saves a checkpoint for each row."""
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            job = await sdk.submit(report_progress, run.size)
            await job.result()
    expect(f"row {run.size - 1}" in str(await sdk.client.jobs.logs(job.id)), True)


@app.task(batch=Batch(size=100, wait=0.01))
async def double_all(numbers: list[int]) -> list[int]:
    return [2 * number for number in numbers]


@workload("jobs.batched-task", "job", {10: 20, 2000: 1})
async def batched_task(run: Run, sdk: Sdk) -> None:
    jobs = run.count * run.size
    with run.timed(jobs):
        for first in range(0, jobs, run.size):
            await sdk.submit_many(double_all, range(first, first + run.size), tags=[run.token])
        await sdk.drain()
    await expect_doubles(sdk, jobs, tag=run.token)


@app.task(cache="1h")
async def cached_length(text: str) -> int:
    return len(text)


@workload("jobs.cache", "hit", {100: 80, 100_000: 40})
async def cache(run: Run, sdk: Sdk) -> None:
    text = run.token.ljust(run.size)
    first = await cached_length.submit(text)
    await first.result()
    hits = []
    with run.timed(run.count):
        for _ in range(run.count):
            job = await cached_length.submit(text)
            hits.append((job.id, await job.result()))
    expect(hits, [(first.id, run.size)] * run.count)


@app.task()
async def metadata_entries(ctx: Context) -> int:
    return len(await ctx.metadata())


@workload("jobs.read-metadata", "job", {1: 80, 30: 80}, ASYNC_AND_KIT)
async def read_metadata(run: Run, sdk: Sdk) -> None:
    metadata = {f"name{number}": "x" * 100 for number in range(run.size)}
    with run.timed(run.count):
        counts = [await sdk.result(metadata_entries, metadata=metadata) for _ in range(run.count)]
    expect(counts, [run.size] * run.count)
