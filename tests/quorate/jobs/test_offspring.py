"""Tests that child jobs and workflows are retried and cancelled together with their parent."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Context, Scheduler, Worker
from quorate.testing import local_node


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        yield scheduler
        await scheduler.close()


async def test_retrying_a_parent_reruns_its_failed_children(app: Scheduler) -> None:
    runs: list[str] = []
    is_repaired = False
    load = app.workflow("load")

    def work(name: str) -> str:
        runs.append(name)
        if name != "read" and not is_repaired:
            raise ValueError("no disk")
        return name

    @load.task(max_retries=0)
    async def read(item: str) -> str:
        return work("read")

    @load.task(after=read, max_retries=0)
    async def write(item: str) -> str:
        return work("write")

    @app.task(max_retries=0)
    async def plain(item: str) -> str:
        return work("plain")

    @app.task(max_retries=0)
    async def outer(kind: str, ctx: Context) -> Any:
        begun: Any = await (load if kind == "flow" else plain).submit("a", key=ctx.job_id)
        return await begun.result(30)

    async with Worker(app, slots=4):
        jobs = [await outer.submit(kind) for kind in ("flow", "job")]
        assert [(await job.wait(30)).status for job in jobs] == ["failed", "failed"]
        is_repaired = True
        await app.client.jobs.retry_many([job.id for job in jobs])
        assert [await job.result(30) for job in jobs] == ["write", "plain"]
        assert sorted(runs) == ["plain", "plain", "read", "write", "write"]


async def test_a_retry_finds_child_workflows_that_were_evicted_from_the_state(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.machine.stored.workflows.tables.workflows.KEPT_MAX", 1)
    runs: list[int] = []
    load = app.workflow("load")

    @load.task(max_retries=0)
    async def write(n: int) -> int:
        runs.append(n)
        if n == 2 and runs.count(2) == 1:
            raise ValueError("no disk")
        return 10 * n

    @app.task(max_retries=0)
    async def outer(n: int, ctx: Context) -> Any:
        result = await (await load.submit(n, key=ctx.job_id)).result(30)
        if ctx.attempt == 1:
            raise ValueError("later")
        return result

    async with Worker(app, slots=4):
        jobs = [await outer.submit(n) for n in (1, 2)]
        assert [(await job.wait(30)).status for job in jobs] == ["failed", "failed"]
        for _ in range(2):
            await (await app.group().submit()).wait(30)
        await app.client.jobs.retry_many([job.id for job in jobs])
        assert [await job.result(30) for job in jobs] == [10, 20]
        assert sorted(runs) == [1, 2, 2]  # what had completed did not run again


def is_waiting(context: Context, workflow_id: str) -> bool:
    return any(workflow_id in started.own for started in [*context.offspring.values()])


@pytest.mark.real
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_what_a_job_waits_for_is_cancelled_with_it(app: Scheduler, is_blocking: bool) -> None:
    begun: dict[str, Any] = {}
    inner, outer = app.workflow("inner"), app.workflow("outer")

    @inner.task()
    async def endless(name: str) -> None:
        await asyncio.sleep(600)

    if is_blocking:

        @outer.task()
        def run(name: str, ctx: Context) -> None:
            begun["ctx"] = ctx
            begun["free"] = inner.submit_sync("free")
            begun["own"] = inner.submit_sync("own", key=f"{ctx.job_id}/own")
            begun["awaited"] = inner.submit_sync("awaited")
            begun["awaited"].result()

    else:

        @outer.task()
        async def run(name: str, ctx: Context) -> None:
            begun["ctx"] = ctx
            begun["free"] = await inner.submit("free")
            begun["own"] = await endless.task.submit("own", key=f"{ctx.job_id}/own")
            begun["awaited"] = await inner.submit("awaited")
            await begun["awaited"].result()

    async with Worker(app, slots=4), asyncio.timeout(60):
        flow = await outer.submit("a")
        while "awaited" not in begun or not is_waiting(begun["ctx"], begun["awaited"].id):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await flow.cancel()
        workflows, jobs = app.client.workflows, app.client.jobs
        assert (await workflows.get(begun["awaited"].id, wait=30)).status == "cancelled"
        own = begun["own"].id
        found = await (workflows if is_blocking else jobs).get(own, wait=30)
        assert found.status == "cancelled"
        assert (await workflows.get(begun["free"].id)).status == "running"
        await workflows.cancel(begun["free"].id)
