"""Tests of `ctx.call`, with which a durable function runs another task as a child job."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec import Struct

from quorate import (
    Client,
    Context,
    EndedJob,
    JobFailed,
    NonRetryable,
    RetryLater,
    Scheduler,
    SyncContext,
    Worker,
)
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.testing import local_node

LEAVES = SuspendTimeouts(0.01, 0.01, 0.0)


class Booking(Struct):
    number: int
    room: str


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        await scheduler.client.upgrade()
        yield scheduler
        await scheduler.close()


async def test_a_call_runs_once_and_gives_its_typed_result_to_each_attempt(app: Scheduler) -> None:
    runs: list[str] = []

    @app.task()
    async def book(room: str, nights: int = 1) -> Booking:
        runs.append(room)
        return Booking(nights, room)

    @app.task(max_retries=2, retry={"base_seconds": 0.01})
    async def travel(city: str, ctx: Context) -> Any:
        first = await ctx.call("hotel", book, city, nights=3)
        assert isinstance(first, Booking)
        second = await ctx.call("by name", "book", {"room": "b", "nights": 2}, key="b")
        if ctx.attempt < 3:
            raise RetryLater(0.01)
        return [first.number, second]

    @app.task()
    def visit(city: str, ctx: SyncContext) -> Any:
        return ctx.call("other", book.with_options(key="b"), city).room

    async with Worker(app, slots=1):
        job = await travel.submit("a")
        assert await job.result(30) == [3, {"number": 2, "room": "b"}]
        assert await (await visit.submit("c")).result(30) == "b", "by its key, though it has ended"
        assert runs == ["a", "b"]
        (found,) = [each async for each in app.client.jobs.iterate(name="book", status="completed")
                    if each.unique_key]  # fmt: skip
        assert found.created_by == f"job {job.id}"
        assert found.started_at == found.created_at, "a free worker has it at once"


async def test_a_failed_call_fails_again_in_each_attempt_and_can_be_caught(app: Scheduler) -> None:
    runs: list[str] = []

    @app.task(max_retries=0)
    async def charge(sum: int) -> None:
        runs.append("charge")
        raise ValueError(f"{sum} is too much")

    @app.task(max_retries=1, retry={"base_seconds": 0.01})
    async def buy(catches: bool, ctx: Context) -> str:
        runs.append("buy")
        try:
            await ctx.call("charge", charge, 7)
        except JobFailed as error:
            if not catches:
                raise
            if ctx.attempt == 1:
                raise RetryLater(0.01) from None
            return f"{error.error_type} {error}"
        return "bought"

    async with Worker(app, slots=1):
        assert await (await buy.submit(True)).result(30) == "ValueError 7 is too much"
        assert runs == ["buy", "charge", "buy"]
        with pytest.raises(JobFailed, match="7 is too much"):
            await (await buy.submit(False)).result(30)
        assert runs == ["buy", "charge", "buy", "buy", "charge"], "a retry would not help"


async def test_the_calls_of_a_function_that_fails_are_undone_the_latest_first(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Store, "suspend_timeouts", LEAVES)
    told, begun = asyncio.Queue[Any](), asyncio.Event()

    @app.task()
    async def reserve(item: str) -> str:
        return f"place of {item}"

    @reserve.undo(max_retries=9)
    async def release(job: EndedJob) -> None:
        told.put_nowait(job.output)

    @app.task(max_retries=0)
    async def endless() -> None:
        begun.set()
        await asyncio.Event().wait()

    @app.task(max_retries=0)
    async def order(fails: bool, ctx: Context) -> None:
        for item in ("a", "b"):
            await ctx.call(item, reserve, item)
        if fails:
            raise NonRetryable("no more")
        await ctx.call("endless", endless)

    async with Worker(app, slots=2):
        failed = await order.submit(True)
        assert [await told.get(), await told.get()] == ["place of b", "place of a"]
        assert (await failed.wait(30)).status == "failed"
        waiting = await order.submit(False)
        await begun.wait()
        while (await waiting.status()) != "pending":  # noqa: ASYNC110 - it leaves its worker
            await asyncio.sleep(0.01)
        await waiting.cancel()
        assert [await told.get(), await told.get()] == ["place of b", "place of a"]
        ended = [each.status async for each in app.client.jobs.iterate(name="endless")]
        assert ended == ["cancelled"]


async def test_callers_and_called_share_a_queue_that_runs_one_job(app: Scheduler) -> None:
    @app.task(queue="narrow")
    async def sum_up(numbers: list[int], ctx: Context) -> int:
        """Calls itself for all but the first."""
        if not numbers:
            return 0
        rest: int = await ctx.call("rest", sum_up, numbers[1:])
        return numbers[0] + rest

    await app.client.transport.json("PUT", "/v1/limits/queue/narrow", {"concurrency": 1})
    async with Worker(app, queues=["narrow"], slots=4):
        assert await (await sum_up.submit([1, 2, 3])).result(30) == 6


@pytest.mark.usefixtures("no_pauses")
async def test_a_call_that_nobody_awaits_any_more_is_cancelled(app: Scheduler) -> None:
    @app.task(max_retries=0)
    async def endless() -> None:
        await asyncio.Event().wait()

    @app.task(max_retries=0)
    async def impatient(ctx: Context) -> str:
        try:
            async with asyncio.timeout(0.1):
                await ctx.call("endless", endless)
        except TimeoutError:
            return "late"
        return ""

    async with Worker(app, slots=2):
        assert await (await impatient.submit()).result(30) == "late"
        (job,) = [each async for each in app.client.jobs.iterate(name="endless")]
        assert (await app.client.jobs.get(job.id, wait=30)).status == "cancelled"


async def test_calls_of_a_tenant_stay_there_whoever_runs_them() -> None:
    async with local_node(encryption_key=f"red={'ab' * 32}") as url:
        async with Client(url) as anybody:
            await anybody.upgrade()
            first = await anybody.access.init()
        app = Scheduler(url, name="shop", key=first.key)
        await app.client.access.encrypt("red")
        red = Client(url, key=(await app.client.access.create("a", "admin", tenant="red")).key)

        @app.task()
        async def book(sum: int) -> dict[str, int]:
            return {"booked": sum}

        @app.task(max_retries=1, retry={"base_seconds": 0.01})
        async def buy(sum: int, ctx: Context) -> Any:
            booked = await ctx.call(("book", sum), book, sum)
            if ctx.attempt == 1:
                raise RetryLater(0.01)
            return booked

        async with red, Worker(app, queues=["red.default"], slots=1):
            job = await red.submit("buy", 7)
            assert await job.result(30) == {"booked": 7}
            names = [each.name async for each in red.jobs.iterate()]
            assert names == ["book", "buy"]
        await app.close()


@pytest.mark.parametrize("patience", [SuspendTimeouts(), LEAVES], ids=["stays", "leaves"])
async def test_calls_to_a_full_queue_wait_without_holding_a_slot(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch, patience: SuspendTimeouts
) -> None:
    monkeypatch.setattr("quorate.application.durable.function_attempt.FULL_PAUSE_SECONDS", 0.1)
    monkeypatch.setattr(Store, "suspend_timeouts", patience)
    await app.client.queues.change("default", jobs_max=2)
    runs: list[int] = []

    @app.task()
    async def double(number: int) -> int:
        runs.append(number)
        return 2 * number

    @app.task()
    async def spread(ctx: Context) -> list[int]:
        if ctx.attempt == 1:
            await double.submit_many([8, 9])  # now the queue is full
        return await asyncio.gather(*(ctx.call(("n", n), double, n) for n in range(7)))

    async with Worker(app, slots=1):
        assert await (await spread.submit()).result(30) == [0, 2, 4, 6, 8, 10, 12]
    assert sorted(runs) == [*range(7), 8, 9]
