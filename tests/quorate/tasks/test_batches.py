"""Tests of batch tasks: each job gets its own result, and no failure loses or repeats a job."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any, Literal

import pytest

from quorate import Batch, JobFailed, Scheduler, Worker
from quorate.clients.job_request_builder import JobRequest
from quorate.errors import PayloadInvalid, TaskDefinitionError
from quorate.testing import local_node, run_task
from quorate.wire import jobs


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        yield scheduler
        await scheduler.close()


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110  (nobody signals what tests look at)
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_batch_is_larger_than_the_worker_has_slots(
    app: Scheduler, protocol: Literal["stream", "poll"]
) -> None:
    calls: list[int] = []

    @app.task(batch=Batch(size=10, wait=30))
    def square(numbers: list[int]) -> list[int]:
        calls.append(len(numbers))
        return [n * n for n in numbers]

    @app.task()
    async def plain(n: int) -> int:
        return n

    async with Worker(app, slots=2, protocol=protocol):
        jobs = await square.submit_many(range(30))
        others = await plain.submit_many(range(5))
        assert [await job.result(60) for job in jobs] == [n * n for n in range(30)]
        assert [await job.result(60) for job in others] == [*range(5)]
    assert calls == [10, 10, 10]


async def test_batches_are_split_by_key_and_coalesced_to_the_latest_job(app: Scheduler) -> None:
    calls: list[list[dict[str, Any]]] = []

    @app.task(batch=Batch(size=4, wait=30, key="customer", coalesce="latest"))
    async def index(changes: list[dict[str, Any]]) -> list[int]:
        calls.append(changes)
        return [change["version"] for change in changes]

    async with Worker(app, slots=1):
        changes = [{"customer": "ab"[n % 2], "version": n} for n in range(8)]
        jobs = await index.submit_many(changes)
        assert [await job.result(60) for job in jobs] == [6, 7] * 4
    assert sorted(calls, key=str) == [[changes[6]], [changes[7]]]


async def test_one_job_of_a_batch_may_fail_alone(app: Scheduler) -> None:
    @app.task(batch=Batch(size=3, wait=30), max_retries=0)
    async def halve(numbers: list[int]) -> list[Any]:
        return [ValueError(f"{n} is odd") if n % 2 else n // 2 for n in numbers]

    @app.task(batch=Batch(size=2, wait=30), max_retries=0)
    async def lose(numbers: list[int]) -> list[int]:
        return numbers[1:]

    async with Worker(app, slots=1):
        first, second, third = await halve.submit_many([2, 3, 4])
        assert (await first.result(60), await third.result(60)) == (1, 2)
        with pytest.raises(JobFailed, match="3 is odd"):
            await second.result(60)
        for job in await lose.submit_many([1, 2]):
            with pytest.raises(JobFailed, match="got 2 jobs and returned 1 results"):
                await job.result(60)


async def test_a_lost_worker_loses_and_doubles_none(app: Scheduler) -> None:
    results: Counter[int] = Counter()
    begun = asyncio.Event()
    blocked = True

    @app.task(batch=Batch(size=5, wait=30))
    async def add(numbers: list[int]) -> None:
        begun.set()
        if blocked:
            await asyncio.Event().wait()
        results.update(numbers)

    dying = asyncio.create_task((worker := Worker(app)).run())
    jobs = await add.submit_many(range(13))  # two full batches, and three jobs that wait for more
    await begun.wait()
    blocked = False
    worker.abort()
    await asyncio.wait((dying,))
    async with Worker(app) as second:
        await until(lambda: second.running == 3)
        second.stop()  # a stopping worker runs its partial batch at once
        for job in jobs:
            await job.result(60)
    assert results == Counter(range(13))


async def test_a_cancelled_job_leaves_its_pending_batch(app: Scheduler) -> None:
    @app.task(batch=Batch(size=2, wait=30))
    async def echo(numbers: list[int]) -> list[int]:
        return numbers

    async with Worker(app, slots=1) as worker:
        first = await echo.submit(1)
        await until(lambda: worker.running)
        await first.cancel()
        await until(lambda: not worker.running)
        jobs = await echo.submit_many([2, 3])
        assert [await job.result(60) for job in jobs] == [2, 3]


async def test_invalid_batch_definitions_are_refused() -> None:
    app = Scheduler(name="shop")
    for wrong in ({"size": 0}, {"coalesce": "first"}):
        with pytest.raises(TaskDefinitionError):
            Batch(**wrong)  # type: ignore[arg-type]
    with pytest.raises(TaskDefinitionError, match="longer than the batch's wait of 60 s"):
        app.task(batch=Batch(wait=60), timeout=30)
    with pytest.raises(TaskDefinitionError, match="longer than the batch's wait of 7200 s"):
        app.task(batch=Batch(wait="2h"))  # the default timeout is one hour
    with pytest.raises(TaskDefinitionError, match=r"write batch=Batch\(size=100\), not batch=50"):
        app.task(batch=50)  # type: ignore[call-overload]

    @app.task(batch=Batch(key="customer"))
    async def index(changes: list[dict[str, int]]) -> list[int]:
        return [change["customer"] for change in changes]

    assert await run_task(index, {"customer": 7}) == 7
    with pytest.raises(PayloadInvalid, match="no key for its batch"):
        await run_task(index, {"other": 7})

    async def two(a: int, b: int) -> None: ...

    with pytest.raises(TaskDefinitionError, match="one parameter"):
        app.task(batch=Batch())(two)  # type: ignore[call-overload]


async def test_a_cancelled_job_keeps_its_lock_until_its_batch_has_ended(app: Scheduler) -> None:
    begun, gate = list[list[int]](), asyncio.Event()

    @app.task(batch=Batch(size=2, wait=30))
    async def write(numbers: list[int]) -> None:
        begun.append(numbers)
        await gate.wait()

    @app.task()
    async def after() -> bool:
        return gate.is_set()

    async with Worker(app, slots=4):
        first, other = await write.submit(1, locks=["db"]), await write.submit(2)
        await until(lambda: begun)
        await first.cancel()
        last = await after.submit(locks=["db"])
        for _ in range(3):  # what is submitted later runs meanwhile
            assert not await (await after.submit()).result(60)
        assert await last.status() == "pending"
        gate.set()
        assert await last.result(60)
        assert await other.result(60) is None
    assert begun == [[1, 2]]


def test_the_client_sends_only_job_fields_that_the_server_knows() -> None:
    """The client has its own request type, to distinguish omitted fields from default values."""
    sent = set(JobRequest.__struct_fields__)
    assert sent <= set(jobs.JobRequest.__struct_fields__)
