"""Neither a probe that waits nor a broken worker keeps a healthy task behind its breaker."""

import asyncio
from itertools import pairwise

import pytest

from quorate import Context, Scheduler
from quorate.testing import simulated
from quorate.testing.simulation.process_task_tracking import PROCESS
from tests.nightly import first


@pytest.mark.parametrize("wait", ["event", "sleep", "call", "retry"])
async def test_a_probe_that_waits_lets_another_job_probe(wait: str) -> None:
    app = Scheduler(name="shop")

    class Busy(Exception):
        status_code = 500
        headers = {"Retry-After": "1000"}  # noqa: RUF012

    async def refuse() -> None:
        raise Busy

    @app.task(timeout=2_000)
    async def child() -> None:
        await asyncio.sleep(1_000)

    @app.task(breaker=1, probe_seconds=2)
    async def ask(ctx: Context, waits: bool) -> None:
        keeper = asyncio.create_task(asyncio.sleep(3_600))  # It keeps the function on its worker.
        if waits and wait == "event":
            await ctx.event("paid", timeout="1d")
        elif waits and wait == "sleep":
            await ctx.sleep("rest", 1_000)
        elif waits and wait == "call":
            await ctx.call("child", child)
        elif waits:
            await ctx.run("prepare", refuse)
        keeper.cancel()
        await ctx.run("request", asyncio.sleep, 0.1)

    async with simulated(app, nodes=1, workers=1) as world:
        await app.client.task_names.change("ask", breaker=1, probe_seconds=2)
        await app.client.task_names.open_breaker("ask")
        waiting = await ask.submit(True)
        await world.run(3)
        await ask.submit_many([False] * 3)
        await world.run(5)
        assert [job.status for job in world.jobs] == ["completed"] * 3
        assert (await app.client.jobs.get(waiting.id)).status == "running"


async def test_probes_that_wait_start_one_pause_apart_and_close_the_breaker() -> None:
    app, starts = Scheduler(name="shop"), list[int]()

    @app.task()
    async def ask(ctx: Context, number: int) -> None:
        starts.append(number)
        async with asyncio.timeout(3_600):
            await ctx.sleep("rest", 25)
        await ctx.run("request", asyncio.sleep, 0.1)

    async with simulated(app, nodes=1, workers=1, slots=20) as world:
        await app.client.task_names.change("ask", breaker=1, probe_seconds=10)
        await app.client.task_names.open_breaker("ask")
        await ask.submit_many(range(10))
        await world.run(33)
        assert len(starts) == 3
        await world.run(4)
        assert len(starts) == 10


@pytest.mark.parametrize("seed", first(1, range(10)))
@pytest.mark.parametrize(("workers", "burst"), [(2, 0), (2, 40), (4, 40)])
@pytest.mark.parametrize("is_durable", [True, False])
async def test_a_broken_worker_opens_the_breaker_at_most_once(
    is_durable: bool, workers: int, burst: int, seed: int
) -> None:
    app, completed_at = Scheduler(name="shop"), list[float]()

    async def request() -> None:
        if PROCESS.get().name == "worker1":
            await asyncio.sleep(0.2)
            raise ConnectionError("no route on this host")
        await asyncio.sleep(4)
        completed_at.append(asyncio.get_running_loop().time())

    @app.task(breaker=3)
    async def ask(ctx: Context, number: int) -> None:
        await (ctx.run("request", request) if is_durable else request())

    async with simulated(app, seed=seed, nodes=1, workers=workers, slots=8) as world:
        for number in range(burst + 120):
            await ask.submit(number)
            if number >= burst:
                await world.run(1)
        await world.settle()
    assert {job.status for job in world.jobs} == {"completed"}
    stalls = [later - earlier for earlier, later in pairwise(completed_at) if later - earlier > 15]
    assert len(stalls) <= 1
    assert sum(stalls) < 40


@pytest.mark.parametrize("workers", [1, 2])
async def test_each_real_outage_opens_the_breaker(workers: int) -> None:
    app, is_down = Scheduler(name="shop"), False

    async def request() -> None:
        if is_down:
            raise ConnectionError

    @app.task(breaker=3)
    async def ask(ctx: Context) -> None:
        await ctx.run("request", request)

    async with simulated(app, nodes=1, workers=workers) as world:
        for _ in range(3):
            is_down = True
            await ask.submit()
            await world.run(10)
            assert world.cluster.leader().raft.state.tables.breakers.open
            is_down = False
            await world.run(90)
    assert [job.status for job in world.jobs] == ["completed"] * 3


@pytest.mark.parametrize("kind", ["job", "function", "function with a lock"])
async def test_jobs_for_a_dead_endpoint_take_turns_with_the_others_as_probes(kind: str) -> None:
    app = Scheduler(name="shop")

    async def request(is_dead: bool) -> None:
        await asyncio.sleep(0.1)
        if is_dead:
            raise ConnectionError

    @app.task(breaker=2, probe_seconds=10)
    async def ask(ctx: Context, is_dead: bool) -> None:
        if kind == "job":
            await request(is_dead)
        else:
            await ctx.run("prepare", int)
            await ctx.run("request", request, is_dead)

    async with simulated(app, nodes=1, workers=1) as world:
        for number in range(6):
            await ask.submit(True, locks=[str(number)] if kind.endswith("lock") else None)
        await world.run(30)
        await ask.submit_many([False] * 6)
        await world.run(100)
        assert [job.status for job in world.jobs] == ["completed"] * 6
