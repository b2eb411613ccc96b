"""Tests the option `progress_timeout` of tasks and steps."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest

from quorate import Batch, Context, Handle, Scheduler, SyncContext, current
from quorate.application.durable.step_threads import StepThread, run_in_thread
from quorate.cli.processes.worker import _dedicate_process
from quorate.errors import JobFailed, ValidationError
from quorate.testing import eager, simulated
from tests.quorate.observed_nodes import (
    ObservedCluster,
    ObservedNode,
    StartProcess,
    simulation,
)

pytestmark = pytest.mark.usefixtures("forked")

LIMIT = {"progress_timeout": 2, "max_retries": 0}
STALLED = "made no progress within its progress_timeout of 2 s"


async def ending(cluster: ObservedCluster, job: Handle[Any]) -> tuple[str, str | None]:
    view = await cluster.finished(job.id)
    return view["status"], view["error_message"]


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation()
async def test_a_stalled_attempt_times_out_and_its_retry_resumes(
    cluster: ObservedCluster, protocol: str
) -> None:
    @cluster.app.task(progress_timeout=2, max_retries=1)
    async def export(ctx: Context) -> int:
        for row in range(ctx.last_checkpoint or 0, 6):
            await asyncio.sleep(1000 if (row, ctx.attempt) == (4, 1) else 1.5)
            ctx.checkpoint(row + 1)
        return ctx.attempt

    await cluster.start_worker(protocol=protocol)
    job = await export.submit()
    assert await job.result() == 2
    assert (await job.job()).progress_timeout_seconds == 2
    attempts = await cluster.app.client.transport.json("GET", f"/v1/jobs/{job.id}/timeline")
    assert STALLED in str(attempts)


@simulation()
async def test_only_progress_renews_the_timer(cluster: ObservedCluster) -> None:
    @cluster.app.task(**LIMIT)
    async def repeat(verb: str, ctx: Context) -> None:
        for _ in range(5):
            await asyncio.sleep(1)
            if verb == "run":
                await ctx.run("step", asyncio.sleep, 0)
            elif verb == "send":
                await ctx.send(1)
            else:
                getattr(ctx, verb)(1)

    await cluster.start_worker()
    jobs = await repeat.submit_many(["progress", "checkpoint", "send", "run", "log"])
    ends = [await ending(cluster, job) for job in jobs]
    assert ends == [*[("completed", None)] * 4, ("failed", STALLED)]


@simulation()
async def test_a_thread_is_interrupted_and_the_plain_timeout_still_applies(
    cluster: ObservedCluster,
) -> None:
    @cluster.app.task(timeout=10, **LIMIT)
    def work(reports: int, ctx: Context) -> None:
        for number in range(100):
            time.sleep(1)
            if number < reports:
                ctx.progress()

    await cluster.start_worker()
    stalls, runs = await work.submit_many([3, 100])
    assert await ending(cluster, stalls) == ("failed", STALLED)
    assert await ending(cluster, runs) == ("failed", "ran longer than its timeout of 10 s")


def waits_of(app: Scheduler) -> dict[str, Callable[[Context], Awaitable[Any]]]:
    """Each takes longer than the limit, and too short for the function to leave its worker."""
    tries = []

    @app.task()
    async def slow() -> None:
        await asyncio.sleep(4)

    async def fail_once() -> None:
        tries.append(1)
        if len(tries) == 1:
            raise OSError

    async def result(ctx: Context) -> None:
        await (await slow.submit()).result()

    async def lock(ctx: Context) -> None:
        async with app.lock("door"):
            pass

    backoff = {"strategy": "fixed", "base_seconds": 4, "jitter": False}
    return {
        "sleep": lambda ctx: ctx.sleep("rest", 4),
        "long sleep": lambda ctx: ctx.sleep("rest", 100),
        "event": lambda ctx: ctx.event("never", timeout=4),
        "question": lambda ctx: ctx.confirm("Ship?", timeout=4, name="ship"),
        "call": lambda ctx: ctx.call("child", slow),
        "backoff": lambda ctx: ctx.with_options(max_retries=1, retry=backoff).run("s", fail_once),
        "result": result,
        "result in a step": lambda ctx: ctx.with_options(progress_timeout=2).run("s", result, ctx),
        "lock": lock,
    }


@pytest.mark.parametrize("wait", waits_of(Scheduler(name="names")))
@simulation()
async def test_a_wait_pauses_the_timer_until_it_ends(cluster: ObservedCluster, wait: str) -> None:
    waits, passed = waits_of(cluster.app), []

    @cluster.app.task(**LIMIT)
    async def work(ctx: Context) -> None:
        await waits[wait](ctx)
        await asyncio.sleep(1.5)
        passed.append(wait)
        await asyncio.sleep(1000)

    await cluster.start_worker()
    async with cluster.app.lock("door"):
        job = await work.submit()
        await asyncio.sleep(4)
    assert (await ending(cluster, job), passed[0]) == (("failed", STALLED), wait)


@simulation()
async def test_a_wait_in_another_branch_hides_no_stalled_step(cluster: ObservedCluster) -> None:
    @cluster.app.task(**LIMIT)
    async def work(ctx: Context) -> None:
        await asyncio.gather(ctx.sleep("rest", "1d"), ctx.run("hang", asyncio.sleep, 1000))

    await cluster.start_worker()
    assert await ending(cluster, await work.submit()) == ("failed", STALLED)


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation(nodes=3)
async def test_an_outage_of_the_cluster_pauses_the_timer(
    cluster: ObservedCluster, protocol: str
) -> None:
    async def kill_leader() -> None:
        cluster.world.kill_leader()

    @cluster.app.task(**LIMIT)
    async def work(ctx: Context) -> int:
        await ctx.run("stall", cluster.stall_commits, 4)
        await ctx.run("kill", kill_leader)
        return ctx.attempt

    await cluster.start_worker(protocol=protocol)
    assert await (await work.submit()).result() == 1


@pytest.mark.parametrize("is_sync", [False, True])
@simulation()
async def test_a_stalled_step_is_tried_again(cluster: ObservedCluster, is_sync: bool) -> None:
    tries: list[int] = []

    def copy() -> int:
        tries.append(0)
        for second in range(100 if len(tries) == 1 else 6):
            time.sleep(1)
            tries[-1] = second
            if second < 4 or len(tries) > 1:
                current().progress()
        return len(tries)

    @cluster.app.task(max_retries=0)
    async def in_loop(ctx: Context) -> int:
        return await ctx.with_options(progress_timeout=2, max_retries=1).run("copy", copy)

    @cluster.app.task(max_retries=0)
    def in_thread(ctx: SyncContext) -> int:
        return ctx.with_options(progress_timeout=2, max_retries=1).run("copy", copy)

    await cluster.start_worker()
    job = await (in_thread if is_sync else in_loop).submit()
    assert await job.result() == 2
    assert 4 <= tries[0] < 10
    assert f"TimeoutError: the step {STALLED}" in await cluster.log_of(job)


@pytest.mark.parametrize("owner", ["job", "step"])
@simulation()
async def test_the_wait_for_a_thread_does_not_count(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch, owner: str
) -> None:
    run = StepThread._run

    def run_late(thread: StepThread) -> Any:
        time.sleep(10)
        return run(thread)

    def sleep(seconds: int) -> None:
        for _ in range(seconds):
            time.sleep(1)

    @cluster.app.task(max_retries=0, progress_timeout=2 if owner == "job" else None)
    async def work(seconds: int, ctx: Context) -> None:
        steps = ctx.with_options(progress_timeout=2 if owner == "step" else None)
        await asyncio.gather(steps.run("a", sleep, 1), steps.run("b", sleep, seconds))

    monkeypatch.setattr(StepThread, "_run", run_late)
    await cluster.start_worker()
    healthy, stalled = await work.submit_many([1, 100])
    assert await ending(cluster, healthy) == ("completed", None)
    with pytest.raises(JobFailed, match=STALLED):
        await stalled.result()


def test_a_worker_process_has_a_step_thread_for_each_slot() -> None:
    worker: Any = SimpleNamespace(slots=40)
    barrier = threading.Barrier(worker.slots, timeout=30)

    async def run_steps() -> None:
        _dedicate_process(worker)
        await asyncio.gather(*(run_in_thread(barrier.wait) for _ in range(worker.slots)))

    asyncio.run(run_steps())
    assert not barrier.broken


@simulation()
async def test_a_longer_limit_of_a_step_overrides_that_of_the_job(cluster: ObservedCluster) -> None:
    @cluster.app.task(**LIMIT)
    async def work(inside: int, outside: int, ctx: Context) -> None:
        await ctx.with_options(progress_timeout=20).run("quiet", asyncio.sleep, inside)
        await asyncio.sleep(outside)

    await cluster.start_worker()
    healthy, in_step, after_step = await work.submit_many([(15, 1), (30, 1), (15, 5)])
    assert await ending(cluster, healthy) == ("completed", None)
    assert await ending(cluster, after_step) == ("failed", STALLED)
    with pytest.raises(JobFailed, match="progress_timeout of 20 s"):
        await in_step.result()


@simulation()
async def test_the_jobs_of_a_batch_share_the_progress_of_its_call(cluster: ObservedCluster) -> None:
    @cluster.app.task(batch=Batch(size=10, wait=5), **LIMIT)
    async def index(pauses: list[int]) -> None:
        for pause in pauses:
            await asyncio.sleep(pause)
            current().progress()

    await cluster.start_worker()
    jobs = await index.submit_many([1, 1, 1, 1])
    assert {await ending(cluster, job) for job in jobs} == {("completed", None)}
    jobs = await index.submit_many([1, 1000])
    assert {await ending(cluster, job) for job in jobs} == {("failed", STALLED)}


@pytest.mark.parametrize("count", [1, 20])
@simulation()
async def test_a_worker_without_the_capability_gets_no_such_job(
    cluster: ObservedCluster, count: int
) -> None:
    @cluster.app.task()
    async def work(number: int) -> None:
        await asyncio.sleep(1000)

    send = cluster.app.client.transport.json
    offer = {"tasks": ["work"], "speaks": [], "slots": 20}
    other = (await send("POST", "/v1/workers", offer))["worker_id"]
    jobs = await work.submit_many(range(count), **LIMIT)
    assert (await send("POST", f"/v1/workers/{other}/poll", {"max": 20, "wait": 1}))["jobs"] == []
    assert "it has a progress timeout" in str(await jobs[0].why())
    await cluster.start_worker()
    assert {await ending(cluster, job) for job in jobs} == {("failed", STALLED)}


@simulation()
async def test_a_limit_of_zero_is_refused(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def work(ctx: Context) -> None:
        await ctx.with_options(progress_timeout=0).run("step", asyncio.sleep, 0)

    await cluster.start_worker()
    with pytest.raises(ValidationError, match="progress_timeout"):
        await work.submit(progress_timeout=0)
    with pytest.raises(JobFailed, match="must be more than 0"):
        await (await work.submit(max_retries=0)).result()


async def test_eager_enforces_it() -> None:
    app = Scheduler(name="shop")

    @app.task(**LIMIT)
    async def work(pause: int, ctx: Context) -> None:
        assert ctx.attempt == 1
        for _ in range(3):
            await asyncio.sleep(pause)
            ctx.progress()

    with eager(app):
        await (await work.submit(1)).result()
        with pytest.raises(JobFailed, match=STALLED):
            await (await work.submit(3)).result()


async def test_it_counts_the_time_that_a_simulation_skips() -> None:
    app = Scheduler(name="shop")

    @app.task(progress_timeout="1h", timeout="1d", max_retries=0)
    async def work(minutes: int, ctx: Context) -> None:
        for _ in range(3):
            await asyncio.sleep(60 * minutes)
            ctx.progress()

    async with simulated(app):
        await (await work.submit(50)).result()
        with pytest.raises(JobFailed, match="made no progress"):
            await (await work.submit(70)).result()


SOURCE = """
import time
from quorate import Scheduler, SyncContext

app = Scheduler(name="harm")

@app.task(kind="process")
def in_process(hangs: bool, ctx: SyncContext) -> None:
    ctx.sleep("rest", 4)
    for _ in range(20):
        time.sleep(0.2)
        ctx.progress()
    time.sleep(600 if hangs else 0)

@app.task()
async def blocks() -> None:
    time.sleep(600)
"""
REAL_LIMIT = {"progress_timeout_seconds": 3, "max_retries": 0}


@pytest.mark.real
async def test_processes_commands_and_blocked_loops(
    observed: ObservedNode, start_process: StartProcess
) -> None:
    await start_process(SOURCE, "--command")
    talk = "for i in $(seq 20); do printf .; sleep 0.2; done"
    jobs = [
        await observed.add("in_process", False, **REAL_LIMIT),
        await observed.add("in_process", True, **REAL_LIMIT),
        await observed.add("command", {"command": talk}, **REAL_LIMIT),
        await observed.add("command", {"command": f"{talk}; sleep 600"}, **REAL_LIMIT),
    ]
    ends = [await observed.finished(job) for job in jobs]
    ends.append(await observed.finished(await observed.add("blocks", **REAL_LIMIT)))
    assert [end["error_type"] for end in ends] == [None, "timeout", None, "timeout", "timeout"]
    assert all("no progress" in end["error_message"] for end in ends if end["error_type"])
