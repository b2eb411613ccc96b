"""Tests that in `quorate.testing.simulated`, objects used by a killed worker keep working."""

import asyncio
import contextvars
import gc
import logging
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from quorate import Context, Scheduler, SyncContext
from quorate.testing import Stuck, simulated
from quorate.testing.simulation.time_and_fault_control import World

FAULTS = {"kill_worker": "1d", "kill_leader": "2d", "cut_leader": "2d"}


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    gc.collect()  # tasks and sessions complain when they are thrown away
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


def nightly(kind: str) -> Scheduler:
    """An application whose first call of the client comes from a task."""
    app = Scheduler(name="shop")
    flow = app.workflow("flow")

    @flow.task(max_retries=9)
    async def step() -> None: ...

    @app.task(max_retries=9)
    async def child() -> None: ...

    async def submits() -> None:
        await (await child.submit()).result()

    async def begins_workflow() -> None:
        await asyncio.sleep(600)
        await flow.submit()

    def plain() -> None:
        time.sleep(600)
        child.submit_sync().result()

    async def durable(ctx: Context) -> None:
        await ctx.run("first", submits)
        await ctx.sleep("rest", "1h")
        await ctx.run("second", submits)

    def plain_durable(ctx: SyncContext) -> None:
        ctx.run("first", plain)
        ctx.sleep("rest", "1h")

    async def locks() -> None:
        async with app.lock("night"):
            await asyncio.sleep(5)

    functions: list[Any] = [submits, begins_workflow, plain, durable, plain_durable, locks]
    (function,) = (each for each in functions if each.__name__ == kind)
    app.cron("0 3 * * *")(app.task("nightly", max_retries=9)(function))
    return app


async def nights(kind: str, seed: int) -> World:
    app = nightly(kind)
    async with simulated(app, seed=seed, faults=FAULTS) as world:
        await world.run("2d")
        await world.settle()
        await (await app.submit("child")).result()
        told = len(world.story)
    assert len(world.story) == told  # nothing happens once the body has ended
    return world


@pytest.mark.parametrize(
    "kind", ["submits", "begins_workflow", "plain", "durable", "plain_durable", "locks"]
)
async def test_a_task_may_make_the_first_call(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    world = await nights(kind, 7)
    assert [job.status for job in world.jobs if job.name == "nightly"] == ["completed"] * 2
    assert any("worker" in line and "killed" in line for line in world.story)
    assert errors(caplog) == []


async def test_the_same_seed_gives_the_same_run_if_tasks_submit() -> None:
    first, again = [(await nights("plain", 3)).story for _ in range(2)]
    assert first == again


@pytest.mark.parametrize("is_warm", [False, True])
async def test_killing_a_submitting_worker_spares_the_tests_own_submission(
    is_warm: bool, caplog: pytest.LogCaptureFixture
) -> None:
    app, submitting = Scheduler(name="shop"), asyncio.Event()

    @app.task(max_retries=9)
    async def child() -> int:
        return 7

    @app.task(max_retries=9)
    async def parent(ctx: Context) -> None:
        await asyncio.sleep(60)
        if ctx.attempt == 1:
            submitting.set()
            await asyncio.gather(child.submit(), child.submit())

    async with simulated(app, seed=1, nodes=1) as world:
        if is_warm:
            await asyncio.to_thread(lambda: child.submit_sync().result())
        for turns in range(10):
            await parent.submit()
            await submitting.wait()
            submitting.clear()
            own = asyncio.create_task(child.submit())
            for _ in range(turns):
                await asyncio.sleep(0)
            world.kill_worker()
            assert await (await own).result() == 7
            await world.settle()
    assert {job.status for job in world.jobs} == {"completed"}
    assert errors(caplog) == []


async def test_time_does_not_leap_over_a_request_that_is_cut_off() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=9)
    async def ask(name: str) -> None:
        for _ in range(2):  # the second call leaves a connection to the leader behind
            await app.client.locks.acquire(name, "me", wait=20)

    async with simulated(app, seed=1, workers=1) as world:
        await (await ask.submit("before")).result()
        await ask.submit("after", delay="1h")
        world.cut_leader("1d")
        await world.settle("70m")
        assert [job.status for job in world.jobs] == ["completed"] * 2


async def test_a_node_is_not_upset_by_a_request_whose_sender_dies_at_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    async def ask() -> None:
        _, writer = await asyncio.open_connection("127.0.1.1", 8001)
        await asyncio.sleep(1)
        asyncio.get_running_loop().call_soon(world.kill_worker, context=of_test)
        writer.write(b"GET /v1/stats HTTP/1.1\r\nHost: node\r\n\r\n")
        await asyncio.sleep(1)

    async with simulated(app, seed=1, nodes=1) as world:
        of_test = contextvars.copy_context()
        await ask.submit()
        await world.settle()
    assert errors(caplog) == []


async def test_a_session_of_the_application_outlives_the_worker_that_opened_it() -> None:
    app, sessions = Scheduler(name="shop"), list[aiohttp.ClientSession]()

    @app.task(max_retries=1)
    async def pay() -> str:
        if not sessions:
            sessions.append(aiohttp.ClientSession())
        async with sessions[0].get("http://localhost:23500/") as answer:
            text = await answer.text()
        await asyncio.sleep(600)
        return text

    async def bank(request: web.BaseRequest) -> web.Response:
        return web.Response(text="paid")

    async with simulated(app, seed=1, nodes=1) as world:
        await asyncio.get_running_loop().create_server(web.Server(bank), "localhost", 23500)
        job = await pay.submit()
        await world.run("1m")
        world.kill_worker()
        assert await job.result() == "paid"
        world.kill_worker()
        world.kill_worker()
        await sessions[0].close()


@pytest.mark.parametrize("threads", [0, 1])
async def test_calls_in_a_pool_die_with_whoever_made_them(threads: int) -> None:
    app, ended = Scheduler(name="shop"), list[str]()
    pool = ThreadPoolExecutor(threads) if threads else None

    def rest(name: str) -> None:
        time.sleep(600)
        ended.append(name)

    @app.task(max_retries=0)
    async def rests() -> None:
        loop = asyncio.get_running_loop()
        await asyncio.gather(*(loop.run_in_executor(pool, rest, "task") for _ in range(2)))

    async with simulated(app, seed=1, nodes=1) as world:
        await rests.submit()
        await world.run("1m")
        own = asyncio.get_running_loop().run_in_executor(pool, rest, "test")
        world.kill_worker()
        await own
        if pool is not None:
            await asyncio.to_thread(pool.shutdown)
        assert ended == ["test"]


async def test_an_older_asyncio_task_does_not_die_with_the_worker_that_wakes_it() -> None:
    app, mails = Scheduler(name="shop"), asyncio.Queue[int]()

    @app.task(max_retries=9)
    async def send(ctx: Context) -> None:
        mails.put_nowait(ctx.attempt)
        await asyncio.sleep(600)

    async def read() -> list[int]:
        return [await mails.get(), await mails.get()]

    reading = asyncio.create_task(read(), context=contextvars.Context())
    await asyncio.sleep(0)
    async with simulated(app, seed=1, nodes=1) as world:
        await send.submit()
        await world.run("1m")
        world.kill_worker()
        assert await reading == [1, 2]


async def test_to_wait_for_a_task_of_a_killed_worker_is_stuck() -> None:
    app, begun = Scheduler(name="shop"), list[asyncio.Task[None]]()

    @app.task(max_retries=0)
    async def begin() -> None:
        begun.append(asyncio.create_task(asyncio.sleep(600)))
        await begun[0]

    with pytest.raises(Stuck, match=r"await begun\[0\]\n.*has died with worker\d"):
        async with simulated(app, seed=1, nodes=1) as world:
            await begin.submit()
            await world.run("1m")
            world.kill_worker()
            await begun[0]


async def test_a_test_that_is_stuck_once_more_while_it_cleans_up_ends() -> None:
    with pytest.raises(Stuck, match="is deadlocked"):
        async with simulated(Scheduler(name="shop"), nodes=1):
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.Event().wait()
    task = asyncio.current_task()
    assert task is not None and not task.cancelling()


async def test_a_client_that_does_not_close_is_stuck(monkeypatch: pytest.MonkeyPatch) -> None:
    app = nightly("submits")
    with pytest.raises(Stuck, match="the block has ended, but the application's client does not"):
        async with simulated(app, faults=FAULTS) as world:
            monkeypatch.setattr(app.client, "close", asyncio.Event().wait)
    assert world.jobs == []


async def test_a_job_without_retries_fails_when_its_killed_worker_has_not_returned() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0, timeout=7200)
    async def work() -> None:
        await asyncio.sleep(3600)

    async with simulated(app, nodes=1, workers=1) as world:
        job = await work.submit()
        await world.run("10s")
        world.kill_worker()
        await world.run("170s")
        assert await job.status() == "running"
        await world.run("20s")
        assert await job.status() == "failed"


async def test_a_plain_job_that_is_killed_in_a_wait_for_a_lock_causes_no_warning(
    recwarn: pytest.WarningsRecorder,
) -> None:
    app = Scheduler(name="shop")

    @app.task()
    def work() -> None:
        with app.lock("account"):
            pass

    async with simulated(app, nodes=1, workers=1) as world:
        async with app.lock("account"):
            job = await work.submit()
            await world.run(1)
            world.kill_worker()
        await world.settle()
        assert await job.status() == "completed"
    gc.collect()
    assert not recwarn.list
