"""What operators do: list, search, export, cancel, replay and erase. The size counts jobs."""

import json
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.breadth.application import app, double
from bench.breadth.interfaces import Cli, Http, Sdk
from bench.breadth.subjects.jobs import expect_doubles
from bench.breadth.workload import SDK, Interface, Run, Setup, expect, workload
from quorate import Context, NonRetryable

LIST_COUNTS = {10: 60, 500: 8}


async def _finish_jobs(run: Run, sdk: Sdk) -> None:
    await sdk.submit_many(double, range(run.size), tags=[run.token], metadata={"user": run.token})
    await sdk.drain()


@workload("operations.list", "list", LIST_COUNTS, SDK, also_on=[Setup.CELLS])
async def list_by_tag(run: Run, sdk: Sdk) -> None:
    await _finish_jobs(run, sdk)
    with run.timed(run.count):
        lists = [await sdk.jobs(tag=run.token) for _ in range(run.count)]
    expect([len(jobs) for jobs in lists], [run.size] * run.count)


@workload("operations.list", "list", LIST_COUNTS, [Interface.HTTP])
async def list_over_http(run: Run, http: Http) -> None:
    await _finish_jobs(run, http.sdk)
    with run.timed(run.count):
        pages = [http.get(f"/v1/jobs?tag={run.token}&limit={run.size}") for _ in range(run.count)]
    expect([len(page["items"]) for page in pages], [run.size] * run.count)


@workload("operations.list", "list", {10: 2, 500: 2}, [Interface.CLI])
async def list_from_cli(run: Run, cli: Cli) -> None:
    await _finish_jobs(run, cli.sdk)
    words = ["jobs", "list", "--tag", run.token, "--limit", str(run.size)]
    with run.timed(run.count):
        lists = [cli(*words) for _ in range(run.count)]
    expect([len(jobs) for jobs in lists], [run.size] * run.count)


@workload("operations.search", "search", LIST_COUNTS)
async def search(run: Run, sdk: Sdk) -> None:
    await _finish_jobs(run, sdk)
    with run.timed(run.count):
        lists = [await sdk.jobs(metadata={"user": run.token}) for _ in range(run.count)]
    expect([len(jobs) for jobs in lists], [run.size] * run.count)


@workload("operations.why", "call", {1: 200}, SDK)
async def why(run: Run, sdk: Sdk) -> None:
    job = await sdk.submit(double, 1, queue="unserved")
    with run.timed(run.count):
        answers = [await sdk(job.why()) for _ in range(run.count)]
    expect({answer.status for answer in answers}, {"pending"})
    await sdk(job.cancel())


@workload("operations.cancel", "job", {10: 40, 5000: 1}, SDK, also_on=[Setup.THREE_NODES])
async def cancel(run: Run, sdk: Sdk) -> None:
    tags = [f"{run.token}-{number}" for number in range(run.count)]
    for tag in tags:
        await sdk.submit_many(double, range(run.size), tags=[tag], delay="1h")
    with run.timed(run.count * run.size):
        answers = [await sdk(sdk.client.jobs.cancel_many(tag=tag)) for tag in tags]
    expect([len(items) for items in answers], [run.size] * run.count)
    expect((await sdk(sdk.client.queues.get("default"))).scheduled, 0)


@app.task(queue="replayed")
async def fail_once(number: int, ctx: Context) -> int:
    if ctx.attempt == 1:
        raise NonRetryable("not yet")
    return 2 * number


@workload("operations.replay", "job", {10: 30, 1000: 1})
async def replay(run: Run, sdk: Sdk) -> None:
    jobs = await sdk.submit_many(fail_once, range(run.count * run.size), tags=[run.token])
    await sdk.drain("replayed")
    with run.timed(len(jobs)):
        for first in range(0, len(jobs), run.size):
            await sdk.client.dlq.replay([job.id for job in jobs[first : first + run.size]])
        await sdk.drain("replayed")
    await expect_doubles(sdk, len(jobs), tag=run.token)


@app.task()
async def submit_children(count: int) -> None:
    await double.submit_many(range(count))


@workload("operations.erase", "job", {10: 10, 1000: 1}, also_on=[Setup.THREE_NODES])
async def erase(run: Run, sdk: Sdk) -> None:
    """The size is the number of descendants of an erased job."""
    parents = await submit_children.submit_many([run.size] * run.count)
    await sdk.drain()
    with run.timed(run.count * run.size):
        answers = [await sdk.client.jobs.erase([job.id], descendants=True) for job in parents]
    expect(
        [(each.complete, len(each.jobs)) for each in answers], [(True, run.size + 1)] * run.count
    )


@app.task()
async def log_number(number: int, ctx: Context) -> None:
    ctx.log(f"checked order <{number}>")


async def _finish_logging_jobs(run: Run, sdk: Sdk) -> None:
    await sdk.submit_many(log_number, range(run.size), tags=[run.token])
    await sdk.drain()


@workload("operations.search_logs", "job", {10: 60, 5000: 1}, SDK, also_on=[Setup.CELLS])
async def search_logs(run: Run, sdk: Sdk) -> None:
    """The size is the number of scanned jobs, of which one matches."""
    await _finish_logging_jobs(run, sdk)
    search = partial(sdk.client.jobs.search, log="order <7>", tag=run.token)
    with run.timed(run.count * run.size):
        lists = [await sdk.listed(search()) for _ in range(run.count)]
    expect([len(jobs) for jobs in lists], [1] * run.count)


@workload("operations.export", "job", {10: 30, 5000: 1}, SDK, also_on=[Setup.CELLS])
async def export(run: Run, sdk: Sdk) -> None:
    since = datetime.now(UTC)
    await _finish_logging_jobs(run, sdk)
    with TemporaryDirectory() as folder:
        file = Path(folder, "jobs.jsonl")
        with run.timed(run.count * run.size):
            for _ in range(run.count):
                await sdk(sdk.client.jobs.export(file, since=since))
        jobs = [*map(json.loads, file.read_bytes().splitlines())]
    expect(sum(run.token in job["tags"] and len(job["logs"]) == 1 for job in jobs), run.size)
