"""Failed jobs and steps leave a broken worker. Real workers and nodes run in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from broken_fleets import (
    fail_on_first_worker,
    functions_with_a_broken_step,
    jobs_of_which_some_are_empty,
    longest_waits_beside_bad_inputs,
    statuses,
)

from quorate import Context, RetryLater, Scheduler, SyncContext
from quorate.testing import simulated
from quorate.testing.simulation.process_task_tracking import PROCESS
from tests.nightly import first


@pytest.mark.parametrize("seed", first(2, range(50)))
@pytest.mark.parametrize("workers", first(1, [4, 2, 10]))
async def test_no_function_dies_of_a_broken_worker(seed: int, workers: int) -> None:
    assert await functions_with_a_broken_step(seed, workers, 100) == {"completed": 100}


@pytest.mark.parametrize("seed", first(2, range(10)))
async def test_a_concurrency_limit_keeps_no_function_on_a_broken_worker(seed: int) -> None:
    assert await functions_with_a_broken_step(seed, 4, 60, concurrency=16) == {"completed": 60}


@pytest.mark.parametrize("seed", first(1, range(50)))
@pytest.mark.parametrize("load", first(1, [2, 0.9]))
async def test_no_job_dies_on_a_worker_that_completes_some(seed: int, load: float) -> None:
    assert await jobs_of_which_some_are_empty(seed, load) == {"completed": 200}


@pytest.mark.parametrize("seed", first(1, range(50)))
async def test_bad_inputs_do_not_delay_the_work_of_a_healthy_worker(seed: int) -> None:
    waits = await longest_waits_beside_bad_inputs(seed)
    assert waits["other"] <= 5
    assert max(waits.values()) < 15  # The task with the bad inputs may wait for a short rest.


class Steps:
    """Records on which worker each try of a step has run, and when."""

    def __init__(self) -> None:
        self.app = Scheduler(name="shop")
        self.workers: list[str] = []
        self.times: list[float] = []

    async def write(self) -> None:
        self.workers.append(PROCESS.get().name)
        self.times.append(asyncio.get_running_loop().time())
        fail_on_first_worker()

    @asynccontextmanager
    async def started_on_first_worker(self, workers: int = 2, nodes: int = 1) -> AsyncIterator[Any]:
        async with simulated(self.app, nodes=nodes, workers=workers, slots=4) as world:
            leader = world.cluster.leader()
            for row in leader.raft.state.tables.workers.values():
                if row.spec.name != "worker1":
                    leader.registry.sessions[row.id].credit -= 1
            await self.app.submit("export")
            yield world
            await world.settle()


@pytest.mark.parametrize("max_retries", [1, 3, 4])
async def test_only_the_last_try_of_a_step_moves(max_retries: int) -> None:
    steps = Steps()

    @steps.app.task()
    async def export(ctx: Context) -> None:
        await ctx.with_options(max_retries=max_retries).run("write", steps.write)

    async with steps.started_on_first_worker() as world:
        pass
    assert steps.workers == ["worker1"] * max_retries + ["worker2"]
    assert [(job.status, job.attempt) for job in world.jobs] == [("completed", 2)]


async def test_the_step_of_a_plain_function_moves() -> None:
    app = Scheduler(name="shop")

    @app.task()
    def export(ctx: SyncContext) -> None:
        ctx.run("write", fail_on_first_worker)

    async with simulated(app, nodes=1, workers=2, slots=4) as world:
        await app.submit_many([export.job() for _ in range(4)])
        await world.settle()
    assert statuses(world) == {"completed": 4}


async def test_a_single_worker_retries_its_steps_in_place() -> None:
    steps = Steps()

    @steps.app.task()
    async def export(ctx: Context) -> None:
        await ctx.run("write", steps.write)

    async with steps.started_on_first_worker(workers=1) as world:
        pass
    assert steps.workers == ["worker1"] * 4
    assert [(job.status, job.attempt) for job in world.jobs] == [("failed", 1)]


@pytest.mark.parametrize(("seconds", "worker"), [(20, "worker2"), (200, "worker1")])
async def test_a_step_waits_a_minute_for_parallel_steps(seconds: int, worker: str) -> None:
    steps = Steps()
    uploads: list[str] = []

    async def upload() -> None:
        uploads.append(PROCESS.get().name)
        await asyncio.sleep(seconds)

    @steps.app.task(max_retries=1, timeout=1_000)
    async def export(ctx: Context) -> None:
        await asyncio.gather(ctx.run("write", steps.write), ctx.run("upload", upload))

    async with steps.started_on_first_worker():
        pass
    assert steps.workers == ["worker1", worker]
    assert steps.times[1] - steps.times[0] == pytest.approx(min(seconds, 61), abs=2)
    assert uploads == ["worker1"]


async def test_a_step_under_an_asyncio_timeout_retries_in_time() -> None:
    steps = Steps()

    @steps.app.task(max_retries=1)
    async def export(ctx: Context) -> None:
        async with asyncio.timeout(30):
            await ctx.run("write", steps.write)

    async with steps.started_on_first_worker():
        pass
    assert steps.times[1] - steps.times[0] < 3


async def test_a_new_leader_knows_where_a_step_has_failed() -> None:
    steps = Steps()

    async def write() -> None:
        try:
            await steps.write()
        except OSError as error:
            if len(steps.workers) == 2:
                raise RetryLater(100) from error
            raise

    @steps.app.task(max_retries=2)
    async def export(ctx: Context) -> None:
        await ctx.run("write", write)

    async with steps.started_on_first_worker(nodes=3) as world:
        await world.run(80)
        world.kill_leader()
    assert steps.workers == ["worker1", "worker1", "worker2"]


async def test_why_and_the_notice_cover_steps() -> None:
    app = Scheduler(name="shop")

    async def write() -> None:
        fail_on_first_worker()
        await asyncio.sleep(10)

    @app.task()
    async def export(ctx: Context) -> None:
        await ctx.run("write", write)
        await ctx.sleep("pause", 1_000)

    async with simulated(app, nodes=1, workers=2, slots=8) as world:
        jobs = [await export.submit() for _ in range(40)]
        await world.run(8)
        explanations = [(await app.client.jobs.why(job.id)).explanation for job in jobs]
        waiting = [each for each in explanations if "its step has failed on worker" in each]
        assert "(worker1), so it waits for another worker" in waiting[0]
        assert "the only worker that can run it has no free slot" in waiting[0]
        await world.run(7)
        (notice,) = await app.client.problems.list(notices=True)
        assert "(worker1) backs off from task export" in notice.text
        assert "(OSError)" in notice.text
        await world.settle()
    assert statuses(world) == {"completed": 40}


async def test_functions_under_a_rate_leave_a_broken_worker() -> None:
    found = await functions_with_a_broken_step(0, 2, 30, rate="2/s", max_retries=1)
    assert found == {"completed": 30}
