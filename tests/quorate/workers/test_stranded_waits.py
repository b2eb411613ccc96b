"""A stopping worker does not wait for a job that waits for work which no worker can take."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context, Scheduler

WAITS = ("job", "nested", "call", "dependency", "stream", "workflow", "each", "state")


def define_waits(app: Scheduler, ran: list[str]) -> Callable[[str, str], Awaitable[None]]:
    """Returns a function that submits work with a key, and waits for that work in some way."""

    @app.task()
    async def child() -> None:
        ran.append("child")
        await asyncio.sleep(30)

    @app.task()
    async def caller(ctx: Context) -> None:
        await ctx.sleep("pause", 20)
        await ctx.call("child", child)

    @app.task()
    async def nothing() -> None: ...

    @app.task()
    async def answerer(ctx: Context) -> None:
        await ctx.run("work", child.function)

    flow, fan = app.workflow("flow"), app.workflow("fan")

    @flow.task()
    async def only() -> None:
        await child.function()

    @fan.task(each=[1])
    async def item(number: int) -> None:
        await child.function()

    async def wait(kind: str, key: str) -> None:
        if kind in ("workflow", "each"):
            await (await (flow if kind == "workflow" else fan).submit(key=key)).wait()
        elif kind == "call":
            await (await caller.submit(key=key)).result()
        elif kind == "state":
            await app.client.messages.state(await answerer.submit(key=key), "answer", wait=None)
        elif kind == "dependency":
            first = await child.submit(key=key)
            await (await nothing.submit(key=f"{key}/next", depends_on=[first])).result()
        elif kind == "stream":
            async for _ in (await child.submit(key=key)).stream():
                pass
        else:
            await (await child.submit(key=key)).result(timeout=200)

    return wait


@pytest.mark.parametrize("has_successor", [False, True])
@pytest.mark.parametrize("kind", WAITS)
@simulation()
async def test_a_parent_leaves_only_if_no_worker_can_take_the_awaited_work(
    cluster: ObservedCluster, kind: str, has_successor: bool
) -> None:
    ran: list[str] = []
    wait = define_waits(cluster.app, ran)

    @cluster.app.task()
    async def parent(ctx: Context, is_inner: bool = False) -> None:
        if kind == "nested" and not is_inner:
            await (await parent.submit(is_inner=True, key=f"{ctx.job_id}/inner")).result()
            return
        ran.append("parent")
        await asyncio.sleep(2)
        await wait(kind, f"{ctx.job_id}/work")

    worker = await cluster.start_worker(grace=None)
    job = await parent.submit()
    await cluster.until(lambda: ran)
    worker.stop()
    if has_successor:
        await cluster.start_worker()
    await asyncio.wait_for(worker.task, 100)
    await cluster.start_worker()
    view = await job.wait()
    assert (view.status, view.failures, view.attempt) == ("completed", 0, 1 if has_successor else 2)
    assert ran.count("child") == 1


@simulation()
async def test_a_stranded_parent_without_retries_fails_instead_of_running_again(
    cluster: ObservedCluster,
) -> None:
    ran: list[str] = []
    wait = define_waits(cluster.app, ran)

    @cluster.app.task(max_retries=0)
    async def parent() -> None:
        ran.append("parent")
        await asyncio.sleep(2)
        await wait("job", "work")

    worker = await cluster.start_worker(grace=None)
    job = await parent.submit()
    await cluster.until(lambda: ran)
    worker.stop()
    await worker.task
    assert ((await job.wait()).error_type, ran) == ("worker_stopped", ["parent"])


@simulation()
async def test_a_job_gets_the_lock_of_a_stranded_parent(cluster: ObservedCluster) -> None:
    ran: list[str] = []
    wait = define_waits(cluster.app, ran)

    @cluster.app.task(locks=["file"])
    async def parent() -> None:
        await asyncio.sleep(2)
        await wait("job", "work")

    @cluster.app.task()
    async def writer() -> None:
        ran.append("writer waits")
        async with cluster.app.lock("file"):
            ran.append("writer writes")

    worker = await cluster.start_worker(grace=None)
    job = await parent.submit()
    await cluster.until_running(job)
    await writer.submit()
    await cluster.until(lambda: ran)
    worker.stop()
    await asyncio.wait_for(worker.task, 100)
    assert (await job.status(), ran) == ("pending", ["writer waits", "writer writes"])
