"""What workers do for a job besides running it, and their resizing."""

from bench.breadth.application import app
from bench.breadth.interfaces import Sdk
from bench.breadth.workload import SDK, SDK_AND_KIT, Run, expect, workload
from quorate import Context


@app.task()
async def watched_progress(count: int, ctx: Context) -> int:
    for number in range(count):
        ctx.progress(number / count)
    return count


@app.task()
async def watched_steps(count: int, ctx: Context) -> int:
    steps = ctx.with_options(progress_timeout="1m")
    return sum([await steps.run(f"step {number}", _one) for number in range(count)])


async def _one() -> int:
    return 1


@workload("workers.progress-timeout", "job", {1: 100, 10_000: 5}, SDK_AND_KIT)
async def progress_timeout(run: Run, sdk: Sdk) -> None:
    """The size is the number of progress reports."""
    with run.timed(run.count):
        results = [
            await sdk.result(watched_progress, run.size, progress_timeout="1m")
            for _ in range(run.count)
        ]
    expect(results, [run.size] * run.count)


@workload("workers.watched-steps", "step", {2: 40, 200: 2})
async def steps_with_progress_timeout(run: Run, sdk: Sdk) -> None:
    with run.timed(run.count * run.size):
        results = [await sdk.result(watched_steps, run.size) for _ in range(run.count)]
    expect(results, [run.size] * run.count)


@workload("workers.resize", "call", {1: 100, 10_000: 100}, SDK)
async def resize(run: Run, sdk: Sdk) -> None:
    """The size is the number of slots. Every second call restores the worker's own number."""
    workers = sdk.client.workers
    worker, *_ = await sdk.listed(await sdk(workers.list()))
    sizes = [run.size, worker.slots] * run.count
    with run.timed(len(sizes)):
        views = [await sdk(workers.resize(worker.id, slots)) for slots in sizes]
    expect([view.slots for view in views], sizes)


@workload("workers.job-usage", "job", {1: 20, 50: 1})
async def job_usage(run: Run, sdk: Sdk) -> None:
    """The size is the number of commands that are submitted together."""
    client, views = sdk.client, []
    with run.timed(run.count * run.size):
        for _ in range(run.count):
            payloads = [{"command": ["true"]}] * run.size
            jobs = [await sdk(client.submit("command", payload)) for payload in payloads]
            views += [await sdk(client.jobs.get(job.id, wait=30)) for job in jobs]
    expect([len(view.cost["used"]) for view in views], [1] * run.count * run.size)
