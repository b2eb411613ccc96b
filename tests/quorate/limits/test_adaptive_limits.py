"""An adaptive concurrency limit protects an overloaded service, and no job dies of the overload."""

import asyncio
from collections.abc import Sequence
from typing import Any, NamedTuple

import pytest

from quorate import Context, Handle, Scheduler
from quorate.testing import simulated
from quorate.testing.simulation.process_task_tracking import PROCESS
from tests.nightly import first
from tests.quorate.observed_nodes import ObservedCluster, simulation
from tests.quorate.overloaded_service import OverloadedService, too_many_requests

JOBS = 500
CAPACITY = 10
SLOTS = 64


class Outcome(NamedTuple):
    dead: int
    refused: int
    seconds: float


async def statuses(handles: Sequence[Handle[Any]]) -> list[str]:
    return [(await handle.wait(3_600)).status for handle in handles]


async def overload(seed: int, *, is_durable: bool = False, **limit: Any) -> Outcome:
    """Runs a backlog against the service, on four workers."""
    app = Scheduler(name="shop")
    service = OverloadedService(CAPACITY, seed)

    @app.task(name="call")
    async def call(ctx: Context, number: int) -> None:
        if is_durable:
            await ctx.run("request", service.call, number)
        else:
            await service.call(number)

    async with simulated(app, seed=seed, workers=4, slots=SLOTS // 4):
        await app.client.task_names.change("call", **limit)
        began = asyncio.get_running_loop().time()
        ended = await statuses(await call.submit_many(range(JOBS)))
        seconds = asyncio.get_running_loop().time() - began
    assert len(service.served) == len(set(service.served)) == ended.count("completed")
    return Outcome(JOBS - len(service.served), service.refused, seconds)


@pytest.mark.parametrize("seed", first(1, range(50)))
async def test_an_adaptive_limit_comes_close_to_the_right_fixed_limit(seed: int) -> None:
    fixed = await overload(seed, concurrency=CAPACITY)
    adaptive = await overload(seed, concurrency=SLOTS, adaptive=True)
    print(f"seed {seed}: {adaptive}, against {fixed}")
    assert (fixed.dead, fixed.refused) == (0, 0)
    assert adaptive.dead == 0
    assert adaptive.refused < JOBS
    assert adaptive.seconds <= 1.25 * fixed.seconds


@pytest.mark.parametrize("seed", first(1, range(10)))
async def test_durable_functions_survive_the_overload_too(seed: int) -> None:
    outcome = await overload(seed, is_durable=True, concurrency=SLOTS, adaptive=True)
    print(f"seed {seed}: {outcome}")
    assert outcome.dead == 0
    assert outcome.refused < JOBS


@pytest.mark.parametrize("limit", [4, 5, SLOTS])
async def test_long_jobs_that_keep_the_service_full_let_no_waiting_job_fail(limit: int) -> None:
    app = Scheduler(name="shop")
    running = set[int]()

    @app.task(name="call", timeout="2h")
    async def call(number: int) -> None:
        if len(running) == 3:
            raise too_many_requests()
        running.add(number)
        await asyncio.sleep(3_600)
        running.remove(number)

    async with simulated(app, nodes=1, workers=1) as world:
        await app.client.task_names.change("call", concurrency=limit, adaptive=True)
        await call.submit_many(range(4))
        await world.settle(3 * 3_600)
        assert [job.status for job in world.jobs] == ["completed"] * 4


async def test_repeated_stray_errors_do_not_lengthen_the_wait_behind_a_long_job() -> None:
    app = Scheduler(name="shop")

    @app.task(name="call", timeout="3h")
    async def call(ctx: Context, seconds: float, errors: int) -> None:
        if ctx.attempt <= errors:
            raise ConnectionResetError
        await asyncio.sleep(seconds)

    async with simulated(app, nodes=1, workers=1) as world:
        await app.client.task_names.change("call", concurrency=SLOTS, adaptive=True)
        await call.submit(10_000, 0)
        await world.run(5)
        for _ in range(8):
            for errors in (2, 0):
                assert (await (await call.submit(1, errors)).wait(400)).status == "completed"


@pytest.mark.nightly
async def test_most_jobs_die_under_a_fixed_limit_that_is_too_high() -> None:
    assert (await overload(0, concurrency=SLOTS)).dead > JOBS / 2


async def current(cluster: ObservedCluster, task: str = "call") -> int | None:
    return (await cluster.app.client.task_names.get(task)).current_concurrency


@simulation(nodes=3)
async def test_a_new_leader_keeps_the_lowered_limit(cluster: ObservedCluster) -> None:
    service = OverloadedService(4)

    @cluster.app.task(name="call")
    async def call(number: int) -> None:
        await service.call(number)

    await cluster.app.client.task_names.change("call", concurrency=32, adaptive=True)
    await cluster.start_worker(slots=32)
    handles = await call.submit_many(range(80))
    await cluster.until(lambda: len(service.served) >= 20)
    refused_before = service.refused
    cluster.kill(0)
    await cluster.move_leader(1)
    await cluster.until(lambda: len(service.served) >= 35)
    assert service.refused - refused_before < 8
    assert set(await statuses(handles)) == {"completed"}


@simulation()
async def test_the_limit_returns_to_the_declared_number(cluster: ObservedCluster) -> None:
    service = OverloadedService(2)

    @cluster.app.task(name="call")
    async def call(number: int) -> None:
        await service.call(number)

    await cluster.app.client.task_names.change("call", concurrency=6, adaptive=True)
    await cluster.start_worker(slots=16)
    handles = await call.submit_many(range(60))
    await cluster.until(lambda: len(service.served) >= 6)
    assert await current(cluster) in (1, 2, 3)
    service.capacity = 6
    await cluster.until(lambda: len(service.served) >= 35)
    assert await current(cluster) == 6
    refused = service.refused
    assert set(await statuses(handles)) == {"completed"}
    assert service.refused == refused


@pytest.mark.parametrize("limit", ["task", "key"])
@pytest.mark.parametrize(("errors", "wait_max_s"), [(1, 5), (2, 70)])
@simulation()
async def test_a_long_job_does_not_hold_up_the_others_after_stray_errors(
    cluster: ObservedCluster, errors: int, wait_max_s: float, limit: str
) -> None:
    @cluster.app.task(name="call")
    async def call(ctx: Context, seconds: float, errors: int) -> None:
        if ctx.attempt <= errors:
            raise ConnectionResetError
        await asyncio.sleep(seconds)

    if limit == "task":
        await cluster.app.client.task_names.change("call", concurrency=64, adaptive=True)
    else:
        await cluster.app.client.limits.set("host", concurrency=64, adaptive=True)
    keys = {"host": "a"} if limit == "key" else None
    await cluster.start_worker(slots=8)
    await cluster.until_running(await call.submit(3_000, 0, keys=keys))
    await call.submit(1, errors, keys=keys)
    await asyncio.sleep(5)
    job = await (await call.submit(1, 0, keys=keys)).wait(wait_max_s)
    assert job.status == "completed"


@pytest.mark.parametrize("seed", first(1, range(10)))
async def test_the_probes_of_a_broken_worker_do_not_lower_the_limit(seed: int) -> None:
    app = Scheduler(name="shop")

    @app.task(name="call")
    async def call(number: int) -> None:
        if PROCESS.get().name == "worker1":
            raise ConnectionError
        await asyncio.sleep(10)

    async with simulated(app, seed=seed, nodes=1, workers=4, slots=8) as world:
        await app.client.task_names.change("call", concurrency=32, adaptive=True)
        await call.submit_many(range(400))
        await world.run(5)
        values = []
        for _ in range(25):
            values.append((await app.client.task_names.get("call")).current_concurrency)
            await world.run(5)
        assert values == sorted(values)
        assert values[-1] >= 24


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize(
    ("options", "error", "is_lowered"),
    [
        ({}, too_many_requests, True),
        ({"http_outages": False}, too_many_requests, False),
        ({"outages": LookupError}, KeyError, True),
        ({"outages": [KeyError], "http_outages": False}, KeyError, True),
        ({}, ConnectionError, True),
        ({"non_retryable": [ConnectionError]}, ConnectionError, False),
        ({}, ValueError, False),
    ],
)
@simulation()
async def test_only_outages_lower_the_limit_and_a_job_without_retries_runs_once(
    cluster: ObservedCluster, options: Any, error: Any, is_lowered: bool, is_durable: bool
) -> None:
    calls = []

    async def fail(number: int) -> None:
        calls.append(number)
        await asyncio.sleep(1)
        raise error()

    @cluster.app.task(name="call", max_retries=0, **options)
    async def call(ctx: Context, number: int) -> None:
        await (ctx.run("request", fail, number) if is_durable else fail(number))

    await cluster.app.client.task_names.change("call", concurrency=10, adaptive=True)
    await cluster.start_worker(slots=10)
    assert await statuses(await call.submit_many(range(10))) == ["failed"] * 10
    assert sorted(calls) == [*range(10)]
    assert await current(cluster) == (7 if is_lowered else 10)


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("loses_answer", [False, True])
@simulation()
async def test_the_last_try_is_free_too_but_not_at_a_limit_of_one(
    cluster: ObservedCluster, is_durable: bool, loses_answer: bool
) -> None:
    errors = [ValueError, ConnectionError, ConnectionError, ConnectionError]
    has_failed = asyncio.Event()

    async def fail() -> None:
        error = errors.pop(0)
        if len(errors) == 2:
            has_failed.set()
            cluster.lose_answers = int(loses_answer and is_durable)
        raise error

    @cluster.app.task(name="call", max_retries=1)
    async def call(ctx: Context, is_bystander: bool) -> None:
        if is_bystander:
            await has_failed.wait()
            await asyncio.sleep(0.5)
        else:
            await (ctx.run("request", fail) if is_durable else fail())

    await cluster.app.client.task_names.change("call", concurrency=2, adaptive=True)
    await cluster.start_worker(slots=2)
    await cluster.until_running(await call.submit(True))
    job = await (await call.submit(False)).wait(100)
    assert (job.status, job.error_type) == ("failed", "ConnectionError")
    assert len(errors) == 1


@simulation()
async def test_a_function_that_sleeps_after_its_step_raises_the_limit(
    cluster: ObservedCluster,
) -> None:
    errors = [ConnectionError]

    async def fail_once() -> None:
        if errors:
            raise errors.pop()

    @cluster.app.task(name="call")
    async def call(ctx: Context) -> None:
        await ctx.run("request", fail_once)
        await ctx.sleep("rest", "1d")

    await cluster.app.client.task_names.change("call", concurrency=2, adaptive=True)
    await cluster.start_worker()
    await call.submit()
    await asyncio.sleep(10)
    assert not errors
    assert await current(cluster) == 2


@simulation()
async def test_the_steps_of_a_job_have_twenty_free_tries(cluster: ObservedCluster) -> None:
    tries = []

    async def fail(number: int) -> None:
        tries.append(number)
        raise ConnectionError

    @cluster.app.task(name="call", max_retries=1)
    async def call(ctx: Context, is_bystander: bool) -> None:
        if is_bystander:
            await asyncio.sleep(200)
            return
        steps = [ctx.run(f"fail {number}", fail, number) for number in range(30)]
        await asyncio.gather(*steps, return_exceptions=True)

    await cluster.app.client.task_names.change("call", concurrency=2, adaptive=True)
    await cluster.start_worker(slots=2)
    await cluster.until_running(await call.submit(True))
    await (await call.submit(False)).wait(280)
    assert len(tries) == 30 * 2 + 20


@simulation()
async def test_each_value_of_a_key_adapts_by_itself(cluster: ObservedCluster) -> None:
    services = {"weak": OverloadedService(2), "strong": OverloadedService(8)}
    client = cluster.app.client

    @cluster.app.task(name="call")
    async def call(host: str, number: int) -> None:
        await services[host].call(number)

    await client.limits.set("host", concurrency=8, adaptive=True)
    await cluster.start_worker(slots=32)
    handles = [
        await call.submit(host, number, keys={"host": host})
        for host in services
        for number in range(24)
    ]
    await cluster.until(lambda: len(services["weak"].served) >= 10)
    assert len(services["strong"].served) == 24
    listed = {each.value: each.current_concurrency for each in await client.limits.list()}
    assert listed.keys() == {None, "weak"}
    assert listed["weak"] in (1, 2, 3)
    assert (await client.limits.get("host", "strong")).current_concurrency == 8
    assert set(await statuses(handles)) == {"completed"}
    assert services["weak"].refused < 24
