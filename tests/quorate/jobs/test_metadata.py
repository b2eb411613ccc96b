"""A job reads its metadata with `ctx.metadata()`."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from encrypted_tenant import encrypted_app
from observed_nodes import ObservedCluster, simulation

from quorate import Context, EndedJob, Scheduler, SyncContext, Worker
from quorate.executors.durable_step_relay import PipeStepStore, ProcessStepRelay
from quorate.testing import ContextStub, eager, replay_jobs, run_task, survives_interruptions

ORDER = {"order": "42"}


async def of_coroutine(ctx: Context) -> dict[str, str]:
    (await ctx.metadata()).clear()  # It is a copy.
    return await ctx.metadata()


def of_thread(ctx: SyncContext) -> dict[str, str]:
    return ctx.metadata()


async def of_step(ctx: Context) -> dict[str, str]:
    await ctx.sleep((await ctx.metadata())["order"], "75s")
    return await ctx.run("read", ctx.metadata)


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_the_jobs_of_an_encrypted_tenant_read_it(protocol: Any) -> None:
    async with encrypted_app() as app:
        tasks = [app.task()(each) for each in (of_coroutine, of_thread, of_step)]
        async with Worker(app, protocol=protocol):
            jobs = [await task.submit(metadata=ORDER) for task in tasks]
            await asyncio.sleep(70)
            assert [each.verdict for each in await replay_jobs(app)] == ["resumes"]
            assert [await job.result() for job in jobs] == [ORDER] * 3
            assert await (await tasks[0].submit()).result() == {}


@simulation(nodes=3)
async def test_a_read_outlasts_a_change_of_leader(cluster: ObservedCluster) -> None:
    @cluster.app.task(max_retries=0)
    async def read(ctx: Context) -> dict[str, str]:
        await asyncio.sleep(5)
        return await of_coroutine(ctx)

    await cluster.start_worker()
    job = await read.submit(metadata=ORDER)
    await asyncio.sleep(4.99)
    cluster.world.kill_leader()
    assert await job.result() == ORDER


@simulation()
async def test_undos_and_follow_ups_read_only_their_own(cluster: ObservedCluster) -> None:
    app, seen = cluster.app, {}
    flow = app.workflow("order")

    @flow.task
    async def charge() -> None: ...

    @charge.undo
    async def refund(job: EndedJob, ctx: Context) -> None:
        seen["undo"] = await ctx.metadata()
        seen["undone"] = (await app.handle(job.id).job()).metadata

    @flow.task(after=charge, max_retries=0)
    async def ship() -> None:
        raise OSError

    @flow.on_failure
    async def report(ctx: Context) -> None:
        seen["handler"] = await ctx.metadata()

    @app.task
    async def notify(job: EndedJob, ctx: Context) -> None:
        seen["follow-up"] = await ctx.metadata()

    await cluster.start_worker()
    await flow.submit(metadata=ORDER)
    await ship.task.submit(metadata=ORDER, on_failure=notify.job(metadata={"own": "1"}))
    await asyncio.sleep(10)
    assert seen == {"undo": {}, "undone": ORDER, "handler": ORDER, "follow-up": {"own": "1"}}


async def test_a_pool_process_reads_it_without_becoming_durable() -> None:
    process: Any = SimpleNamespace(send=lambda message: store.handle(message))  # noqa: PLW0108
    relay: Any = ProcessStepRelay(ContextStub(metadata=ORDER), process)
    store = PipeStepStore(Context(1, 1, "test"), relay.ask)
    assert await store.metadata() == ORDER
    await asyncio.sleep(0)
    relay.note_end()
    assert relay.has_ended_before_calls


@pytest.mark.parametrize("run", [run_task, survives_interruptions])
async def test_a_stub_supplies_it(run: Any) -> None:
    task = Scheduler(name="shop").task(of_step)
    assert await run(task, context=ContextStub(metadata=ORDER)) == ORDER


def test_eager_supplies_it() -> None:
    app = Scheduler(name="shop")
    task = app.task(of_thread)
    with eager(app):
        assert task.submit_sync(metadata=ORDER).result() == ORDER
