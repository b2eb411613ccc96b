"""Tests that the handles of a batch read their results together, and get what one request for each
job would have got."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import pytest
from aiohttp import web

from quorate import Handle, Scheduler
from quorate.clients.batch_reader import KEPT_SECONDS
from quorate.errors import JobCancelled, JobFailed, NonRetryable, NotFound, ResultTimeout
from quorate.testing import eager
from tests.quorate.observed_nodes import ObservedCluster, ObservedNode, StartWorker, simulation

JOBS = 600
Read = Callable[[Sequence[Handle[Any]]], Awaitable[list[Any]]]


async def in_turn(jobs: Sequence[Handle[Any]]) -> list[Any]:
    return [await job.result() for job in jobs]


async def backwards(jobs: Sequence[Handle[Any]]) -> list[Any]:
    return (await in_turn(jobs[::-1]))[::-1]


async def gathered(jobs: Sequence[Handle[Any]]) -> list[Any]:
    return await asyncio.gather(*(job.result() for job in jobs))


async def echo(value: Any) -> Any:
    if value == "fail":
        raise NonRetryable("told to")
    return value


async def finished_batch(cluster: ObservedCluster, values: Sequence[Any]) -> list[Handle[Any]]:
    task = cluster.app.task()(echo)
    await cluster.start_worker()
    jobs = await task.submit_many(values)
    await cluster.until(lambda: not cluster.leader.raft.state.tables.jobs)
    cluster.requests.clear()
    return jobs


def reads(observer: ObservedCluster | ObservedNode) -> int:
    return sum(request.path.startswith("/v1/jobs/") for request in observer.requests)


@pytest.mark.parametrize("read", [in_turn, backwards, gathered])
@simulation()
async def test_a_finished_batch_takes_few_requests(cluster: ObservedCluster, read: Read) -> None:
    jobs = await finished_batch(cluster, range(JOBS))
    assert await read(jobs) == [*range(JOBS)]
    assert reads(cluster) < 20


@simulation()
async def test_a_parent_job_takes_few_requests(cluster: ObservedCluster) -> None:
    child = cluster.app.task()(echo)

    @cluster.app.task()
    async def parent() -> list[int]:
        jobs = await child.submit_many(range(JOBS))
        await jobs[-1].wait()
        return await in_turn(jobs)

    await cluster.start_worker()
    assert await (await parent.submit()).result() == [*range(JOBS)]
    assert reads(cluster) < 20


@pytest.mark.real
async def test_blocking_handles_take_few_requests(
    app: Scheduler,
    observed: ObservedNode,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    task = app.task()(echo)
    await start_worker(app)
    jobs = await asyncio.to_thread(task.submit_many_sync, range(JOBS))
    await observed.until(lambda: not observed.leader.raft.state.tables.jobs)
    monkeypatch.setattr("quorate.clients.batch_reader.KEPT_SECONDS", 600.0)  # This is real time.
    assert await asyncio.to_thread(lambda: [job.result() for job in jobs]) == [*range(JOBS)]
    assert reads(observed) < 20


@simulation()
async def test_slow_jobs_cost_few_additional_requests(cluster: ObservedCluster) -> None:
    task = cluster.app.task()(echo)
    await cluster.start_worker()
    jobs = await cluster.app.submit_many([task.job(n, delay=n / 10) for n in range(100)])
    cluster.requests.clear()
    assert await in_turn(jobs) == [*range(100)]
    assert reads(cluster) < 110


@simulation()
async def test_each_job_keeps_its_own_outcome(cluster: ObservedCluster) -> None:
    task = cluster.app.task()(echo)
    await cluster.start_worker()
    large = "x" * 60_000
    specs = [task.job(n) for n in range(200)]
    specs[150:154] = task.job("fail"), task.job(large), task.job(0, delay=60), task.job(0, delay=60)
    jobs = await cluster.app.submit_many(specs)
    await jobs[153].cancel()
    await asyncio.sleep(5)
    assert await in_turn(jobs[:150]) == [*range(150)]
    with pytest.raises(JobFailed, match="told to"):
        await jobs[150].result()
    assert await jobs[151].result() == large
    assert cluster.to(f"/{jobs[151].id}")  # It was too large to be read with the others.
    with pytest.raises(ResultTimeout):
        await jobs[152].result(timeout=0.1)
    with pytest.raises(JobCancelled):
        await jobs[153].result()
    assert await jobs[154].wait() == await jobs[154].job()


@simulation()
async def test_a_retried_job_has_its_new_result(cluster: ObservedCluster) -> None:
    jobs = await finished_batch(cluster, [0, 1, "fail", *range(20)])
    await in_turn(jobs[:2])
    await cluster.app.client.jobs.retry(jobs[2].id, payload="repaired")
    assert await jobs[2].result() == "repaired"


@pytest.mark.parametrize("is_own", [True, False])
@simulation()
async def test_an_erased_result_is_gone(cluster: ObservedCluster, is_own: bool) -> None:
    jobs = await finished_batch(cluster, range(20))
    await in_turn(jobs[:2])
    if is_own:
        await cluster.app.client.jobs.erase([jobs[2].id])
    else:
        await cluster.app.client.transport.json("POST", "/v1/jobs/erase", {"ids": [jobs[2].id]})
        await asyncio.sleep(KEPT_SECONDS + 0.01)
    with pytest.raises(NotFound):
        await jobs[2].result()


@pytest.mark.parametrize("status", [200, 403])
@simulation()
async def test_a_node_that_sends_no_jobs_is_asked_for_each(
    cluster: ObservedCluster, status: int
) -> None:
    """A node of 0.7.0 ignores the header, and sends only the statuses."""

    async def only_statuses(request: web.Request) -> web.Response:
        items = [{"id": each, "status": "completed"} for each in (await request.json())["ids"]]
        return web.json_response({"items": items, "more": False}, status=status)

    jobs = await finished_batch(cluster, range(100))
    cluster.scripted["/v1/jobs/status"] = only_statuses
    assert await in_turn(jobs) == [*range(100)]
    assert 100 < reads(cluster) < 110


@simulation()
async def test_a_cancelled_caller_leaves_the_others_their_results(cluster: ObservedCluster) -> None:
    jobs = await finished_batch(cluster, range(40))
    waits = [asyncio.ensure_future(job.result()) for job in jobs]
    await asyncio.sleep(0)
    waits.pop(1).cancel()  # The second caller reads for all.
    assert await asyncio.gather(*waits) == [0, *range(2, 40)]


async def test_eager_shows_a_job_that_was_cancelled_during_its_skipped_delay() -> None:
    app = Scheduler(name="shop")
    task = app.task()(echo)
    with eager(app):
        assert await in_turn(await task.submit_many(range(20))) == [*range(20)]
        jobs = await task.submit_many(range(20), delay=60)
        await jobs[2].cancel()
        assert await in_turn(jobs[:2]) == [0, 1]
        with pytest.raises(JobCancelled):
            await jobs[2].result()
