"""Tests that a job in a deadlock gets an error instead of waiting forever."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from cluster.actors.workers import deadlock_detector as standstill
from quorate import (
    Conflict,
    Context,
    Deadlock,
    JobFailed,
    ResultTimeout,
    Scheduler,
    TooManyWaiting,
    Worker,
)
from quorate.application import context
from quorate.clients.resources.workflows import Run
from quorate.testing import local_node


@pytest.fixture
async def app(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scheduler]:
    monkeypatch.setattr("quorate.clients.wait_reports_for_deadlocks.FIRST_SECONDS", 0.05)
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        yield scheduler
        await scheduler.close()


@pytest.mark.real
async def test_a_child_that_needs_the_lock_of_its_parent(app: Scheduler) -> None:
    @app.task()
    async def child() -> str:
        return "done"

    @app.task(max_retries=0)
    async def parent() -> str:
        return await (await child.submit(locks=["db"])).result()

    @app.task(max_retries=0)
    def in_a_thread() -> str:
        return child.submit_sync(locks=["db"]).result()

    async with Worker(app, slots=2):
        for task in (parent, in_a_thread):
            job = await task.submit(locks=["db"])
            with pytest.raises(
                JobFailed, match=rf"needs lock db; job {job.id} has lock db"
            ) as told:
                await job.result(60)
            assert told.value.error_type == "Deadlock"


@pytest.mark.real
async def test_deadlocks_on_locks_taken_inside_tasks(app: Scheduler) -> None:
    @app.task(max_retries=0)
    async def child() -> None:
        async with app.lock("db"):
            pass

    @app.task(max_retries=0)
    async def parent() -> str:
        async with app.lock("db"):
            with pytest.raises(JobFailed, match="has lock db") as told:
                await (await child.submit()).result()
            with pytest.raises(Deadlock, match="needs lock db"):
                await asyncio.gather((await child.submit(locks=["db"])).result())
        return str(told.value.error_type)

    @app.task(max_retries=0)
    def in_a_thread() -> str:
        with app.lock("db"), pytest.raises(Deadlock, match="needs lock db") as told:
            child.submit_sync(locks=["db"]).result()
        return type(told.value).__name__

    async with Worker(app, slots=2):
        for task in (parent, in_a_thread):
            assert await (await task.submit()).result(60) == "Deadlock"


async def test_a_lock_that_a_concurrent_coroutine_releases_is_no_deadlock(app: Scheduler) -> None:
    @app.task()
    async def child() -> str:
        return "done"

    @app.task(max_retries=0)
    async def parent(ctx: Context) -> str:
        is_taken = asyncio.Event()

        async def work() -> None:
            async with app.lock("db"):
                is_taken.set()
                job = app.handle(ctx.job_id)
                while "waits for job" not in (await job.why()).explanation:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)

        async def ask() -> str:
            await is_taken.wait()
            return await (await child.submit(locks=["db"])).result()

        return (await asyncio.gather(ask(), work()))[0]

    async with Worker(app, slots=2):
        assert await (await parent.submit()).result(60) == "done"


async def test_a_wait_for_a_lock_with_a_timeout_is_no_deadlock(app: Scheduler) -> None:
    @app.task(max_retries=0)
    async def child() -> str:
        with pytest.raises(Conflict) as told:
            async with app.lock("db", wait=1):
                pass
        return str(told.value.code)

    @app.task(max_retries=0)
    async def parent() -> str:
        return await (await child.submit()).result()

    async with Worker(app, slots=2):
        assert await (await parent.submit(locks=["db"])).result(60) == "locked"


async def test_a_wait_for_a_result_with_a_timeout_is_no_deadlock(app: Scheduler) -> None:
    @app.task()
    async def grandchild() -> str:
        return "done"

    @app.task(max_retries=0)
    async def child() -> str:
        return await (await grandchild.submit(locks=["db"])).result()

    @app.task(max_retries=0)
    async def parent() -> str:
        job = await child.submit()
        with pytest.raises(ResultTimeout):
            await job.result(1)
        return job.id

    async with Worker(app, slots=2):
        job_id = await (await parent.submit(locks=["db"])).result(60)
        assert await app.handle(job_id).result(60) == "done"


async def test_a_second_attempt_finds_what_the_first_has_begun(app: Scheduler) -> None:
    """The failed attempt releases the lock, so the child can run."""

    @app.task()
    async def child() -> str:
        return "done"

    @app.task(retry="fixed")
    async def parent(ctx: Context) -> str:
        return await (await child.submit(locks=["db"], key=ctx.job_id)).result()

    async with Worker(app, slots=2):
        assert await (await parent.submit(locks=["db"])).result(60) == "done"


async def test_a_job_that_calls_itself_too_often(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert standstill.LENT_MAX == context.WAITING_MAX
    monkeypatch.setattr("quorate.worker.job_context_backend.WAITING_MAX", 8)
    monkeypatch.setattr(standstill, "LENT_MAX", 8)
    depths = list[int]()

    @app.task()
    async def nested(depth: int) -> int:
        depths.append(depth)
        if not depth:
            return 0
        return 1 + await (await nested.submit(depth - 1)).result()

    async with Worker(app, slots=2):
        assert await (await nested.submit(9)).result(60) == 9
        depths.clear()
        with pytest.raises(
            TooManyWaiting, match=r"10 jobs hold all slots while they wait .* workflow"
        ):
            await (await nested.submit(10_000)).result(60)
        assert depths == [*range(10_000, 9_990, -1)]  # no attempt was repeated
        assert await (await nested.submit(9)).result(60) == 9


@pytest.mark.usefixtures("no_pauses")
async def test_a_wait_with_a_timeout_does_not_raise_too_many_waiting(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.job_context_backend.WAITING_MAX", 8)
    monkeypatch.setattr(standstill, "LENT_MAX", 8)

    @app.task()
    async def later() -> str:
        return "done"

    @app.task(max_retries=0)
    async def nested(depth: int) -> str:
        if depth:
            return await (await nested.submit(depth - 1)).result()
        job = await later.submit()
        with pytest.raises(ResultTimeout, match="still pending"):
            await job.result(1)
        return job.id

    async with Worker(app, slots=2):
        job_id = await (await nested.submit(9)).result(60)
        assert await app.handle(job_id).result(60) == "done"


async def test_parents_that_fill_a_limited_queue_still_finish(app: Scheduler) -> None:
    """The parents use up the concurrency that their children need. One parent's attempt fails, and
    its retry finds the children by their keys."""
    await app.client.queues.change("default", concurrency=2)

    @app.task()
    async def shrink(path: str) -> int:
        return len(path)

    @app.task(retry="fixed")
    async def album(paths: list[str], ctx: Context) -> int:
        keys = [shrink.job(path, key=f"{ctx.job_id}/{path}") for path in paths]
        return sum([await job.result() for job in await app.submit_many(keys)])

    async with Worker(app, slots=9):
        albums = [await album.submit(["a", "bc"]) for _ in range(4)]
        assert [await job.result(60) for job in albums] == [3] * 4


async def test_a_workflow_step_that_needs_the_lock_of_the_waiting_job(app: Scheduler) -> None:
    @app.task()
    async def child() -> str:
        return "done"

    @app.task(max_retries=0)
    async def parent() -> str:
        step = {"id": "only", "name": child.name, "locks": ["db"]}
        flow = await app.client.workflows.submit("flow", [step])
        with pytest.raises(Deadlock, match=r"is a step of workflow .* needs lock db") as told:
            await Run(app.client.workflows, flow.id).result()
        return type(told.value).__name__

    async with Worker(app, slots=2):
        assert await (await parent.submit(locks=["db"])).result(60) == "Deadlock"
