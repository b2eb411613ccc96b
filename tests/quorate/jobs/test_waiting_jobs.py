"""Tests that a job releases its slot while it waits for other jobs. Otherwise parents could fill
all slots and wait forever."""

from collections.abc import AsyncIterator
from typing import Literal

import pytest

from quorate import Context, Scheduler, Worker
from quorate.testing import local_node


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        yield scheduler
        await scheduler.close()


@pytest.mark.real
@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_parents_in_all_slots_wait_for_their_children(
    app: Scheduler, protocol: Literal["stream", "poll"]
) -> None:
    @app.task()
    async def child(n: int) -> int:
        return n

    @app.task()
    async def parent(n: int, ctx: Context) -> int:
        jobs = [child.job(n * k, key=f"{ctx.job_id}/{k}") for k in (1, 2)]
        return sum([await job.result(60) for job in await app.submit_many(jobs)])

    @app.task()
    def in_a_thread(n: int) -> int:
        return parent.submit_sync(n).result(60)

    async with Worker(app, slots=2, protocol=protocol) as worker:
        jobs = [*await parent.submit_many(range(5)), *await in_a_thread.submit_many(range(5))]
        assert [await job.result(60) for job in jobs] == [0, 3, 6, 9, 12] * 2
        assert worker.running == 0


async def test_a_workflow_for_each_item(app: Scheduler) -> None:
    one, all_of_them = app.workflow("one"), app.workflow("all")

    @one.task()
    async def double(n: int) -> int:
        return 2 * n

    @one.task(after=double)
    async def plus_one(n: int) -> int:
        return n + 1

    @all_of_them.task(each=[1, 2, 3])
    async def run_one(n: int, ctx: Context) -> int:
        result: int = await (await one.submit(n, key=ctx.job_id)).result(60)
        assert result == 2 * n + 1
        return result

    async with Worker(app, slots=1):
        view = await (await all_of_them.submit()).wait(60)
    assert view.status == "completed", view


@pytest.mark.real
async def test_more_parents_than_the_waiting_limit_still_finish(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the children queued behind all parents, the parents would fill every slot first."""
    monkeypatch.setattr("quorate.worker.job_context_backend.MANY_WAITING_JOBS", 2)
    monkeypatch.setattr("quorate.worker.job_context_backend.WAITING_MAX", 4)
    inner = app.workflow("inner")

    @app.task()
    async def child(n: int) -> int:
        return n

    inner.add(child)

    @app.task()
    async def parent(n: int) -> int:
        return await (await child.submit(n)).result(60)

    @app.task()
    def in_a_thread(n: int) -> int:
        return child.submit_sync(n).result(60)

    @app.task()
    async def of_a_workflow(n: int) -> int:
        result: int = await (await inner.submit(n)).result(60)
        return result

    for task in (parent, in_a_thread, of_a_workflow):
        jobs = await task.submit_many(range(12))
        async with Worker(app, slots=1):
            assert [await job.result(60) for job in jobs] == [*range(12)]


async def test_waiting_jobs_beyond_the_limit_keep_their_slots(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("quorate.worker.job_context_backend.WAITING_MAX", 2)

    @app.task()
    async def child() -> None: ...

    @app.task()
    async def parent() -> None:
        await (await child.submit()).result(60)

    async with Worker(app, slots=4):
        for job in await parent.submit_many([None] * 5):
            await job.result(60)
    assert "2 jobs on this worker wait for other jobs. Further waiting jobs keep" in caplog.text
