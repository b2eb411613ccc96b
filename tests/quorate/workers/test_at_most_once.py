"""Tests that with `max_retries=0` a plain job starts at most once, and `on_shutdown`."""

import asyncio
import random
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from observed_nodes import ObservedCluster, ObservedNode, StartProcess, ended, simulation

from quorate import Batch, Context, Scheduler, SyncContext
from quorate.errors import TaskDefinitionError
from tests.nightly import first

pytestmark = pytest.mark.usefixtures("forked")

ONCE: dict[str, Any] = {"on_shutdown": "fail", "max_retries": 0}
RESUMING = ("with_checkpoints", "with_steps")


@dataclass
class Upload:
    """The worker saves the factory's value before the function starts."""

    token: UUID = field(default_factory=uuid4)


def declare(app: Scheduler, **options: Any) -> Counter[int]:
    """Declares one task of each sort, which takes three seconds. Returns the starts by item."""
    starts = Counter[int]()

    async def load(item: int) -> None:
        starts[item] += 1
        await asyncio.sleep(3)

    app.task(**options)(load)

    @app.task(**options)
    def with_checkpoints(item: int, ctx: Context) -> None:
        starts[item] += 1
        for row in range(6):
            if ctx.cancelled:
                return
            ctx.checkpoint(row)
            time.sleep(0.5)

    @app.task(**options)
    async def with_steps(item: int, ctx: Context) -> None:
        await ctx.run("prepare", asyncio.sleep, 0)
        await ctx.run("load", load, item)

    @app.task(**options)
    async def with_factory(item: int, upload: Upload) -> None:
        await load(item)

    @app.task(**options)
    async def with_own_error(item: int) -> None:
        try:
            await load(item)
        except asyncio.CancelledError:
            raise OSError("the connection was closed") from None

    @app.task(batch=Batch(size=2, wait=0.1), **options)
    async def batched(items: list[int]) -> None:
        await asyncio.gather(*map(load, items))

    return starts


async def submit_each(app: Scheduler, jobs: list[str]) -> None:
    """Adds the id of one job of each task. A job's item is its position in the list."""
    for name in app.tasks:
        item = len(jobs)
        payload = {"item": item, "upload": {}} if name == "with_factory" else item
        jobs.append((await app.submit(name, payload)).id)


@pytest.mark.parametrize(
    ("fault", "max_retries", "error_type"),
    [("deploy", 3, "worker_stopped"), ("kill", 0, "worker_lost")],
)
@simulation(worker_return_seconds=10)
async def test_an_interrupted_job_fails_and_can_be_retried_by_hand(
    cluster: ObservedCluster, fault: str, max_retries: int, error_type: str
) -> None:
    starts = declare(cluster.app, on_shutdown="fail", max_retries=max_retries)
    worker = await cluster.start_worker(grace=0)
    jobs: list[str] = []
    await submit_each(cluster.app, jobs)
    await asyncio.sleep(1.7)
    if fault == "kill":
        cluster.kill_worker(worker)
    else:
        worker.stop()
    await cluster.start_worker()
    views = [await cluster.finished(job) for job in jobs]
    errors = {job["name"]: job["error_type"] for job in views}
    assert errors == dict.fromkeys(cluster.app.tasks, error_type)
    assert [*starts.values()] == [1] * len(jobs)
    for job in jobs:
        await cluster.app.client.jobs.retry(job)
        assert (await cluster.finished(job))["status"] == "completed"


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize(
    ("fault", "error_type"),
    [("deploy", "worker_stopped"), ("kill", "worker_lost"), ("deregister", "worker_lost")],
)
@simulation(worker_return_seconds=10)
async def test_without_retries_only_a_job_with_progress_starts_again(
    cluster: ObservedCluster, fault: str, error_type: str, protocol: str
) -> None:
    declare(cluster.app, max_retries=0)
    worker = await cluster.start_worker(grace=0, protocol=protocol)
    await asyncio.sleep(2)  # A polling worker's first heartbeat then lists its jobs.
    jobs: list[str] = []
    await submit_each(cluster.app, jobs)
    await asyncio.sleep(1.7)
    if fault == "kill":
        cluster.kill_worker(worker)
    elif fault == "deploy":
        worker.stop()
    else:
        await cluster.app.client.transport.request("DELETE", f"/v1/workers/w{cluster.workers[0]}")
    await cluster.start_worker()
    views = [await cluster.finished(job) for job in jobs]
    results = {job["name"]: (job["attempt"], job["error_type"]) for job in views}
    assert results == dict.fromkeys(cluster.app.tasks, (1, error_type)) | dict.fromkeys(
        RESUMING, (2, None)
    )


@pytest.mark.parametrize(
    ("fault", "error_type"),
    [("deploy", "worker_stopped"), ("kill", "worker_lost"), ("timeout", "timeout")],
)
@simulation(worker_return_seconds=10)
async def test_a_saved_time_or_random_value_is_no_progress(
    cluster: ObservedCluster, fault: str, error_type: str
) -> None:
    payments = []

    @cluster.app.task(max_retries=0, timeout=2 if fault == "timeout" else 60)
    async def pay(ctx: Context) -> None:
        payments.append((await ctx.now(), await ctx.uuid()))
        await asyncio.sleep(3)

    worker = await cluster.start_worker(grace=0)
    job = await pay.submit()
    await asyncio.sleep(1.5)
    if fault == "kill":
        cluster.kill_worker(worker)
    elif fault == "deploy":
        worker.stop()
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["error_type"] == error_type
    assert len(payments) == 1


@simulation()
async def test_an_explicit_requeue_repeats_a_job_without_retries(cluster: ObservedCluster) -> None:
    starts = declare(cluster.app, max_retries=0, on_shutdown="requeue")
    worker = await cluster.start_worker(grace=0)
    job = await cluster.app.submit("load", 0)
    await cluster.until(lambda: starts[0])
    worker.stop()
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["status"] == "completed"
    assert starts[0] == 2


@simulation()
async def test_the_zero_of_a_submission_counts_too(cluster: ObservedCluster) -> None:
    starts = declare(cluster.app)
    worker = await cluster.start_worker(grace=0)
    job = await cluster.app.submit("load", 0, max_retries=0)
    await cluster.until(lambda: starts[0])
    worker.stop()
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["error_type"] == "worker_stopped"
    assert starts[0] == 1


@pytest.mark.parametrize("first_call", ["step", "sleep"])
@simulation()
async def test_a_function_resumes_through_several_deploys(
    cluster: ObservedCluster, first_call: str
) -> None:
    """The later attempts save nothing themselves before they are interrupted."""
    attempts: list[int] = []

    @cluster.app.task(max_retries=0)
    async def migrate(ctx: Context) -> None:
        attempts.append(ctx.attempt)
        if first_call == "step":
            await ctx.run("prepare", asyncio.sleep, 0)
        else:
            await ctx.sleep("pause", 3)
        await ctx.run("load", asyncio.sleep, 10)

    job = await migrate.submit()
    for _ in range(3):
        worker = await cluster.start_worker(grace=0)
        await asyncio.sleep(2)
        worker.stop()
        await asyncio.sleep(1)
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["status"] == "completed"
    assert len(attempts) >= 3


@simulation()
async def test_a_first_step_that_finishes_after_the_stop_is_progress(
    cluster: ObservedCluster,
) -> None:
    effects: list[str] = []

    def charge() -> None:
        effects.append("charge")
        time.sleep(1)

    @cluster.app.task(max_retries=0)
    def order(ctx: SyncContext) -> None:
        ctx.run("charge", charge)
        ctx.run("ship", effects.append, "ship")

    worker = await cluster.start_worker(grace=0)
    job = await order.submit()
    await cluster.until(lambda: effects)
    worker.stop()
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["status"] == "completed"
    assert effects == ["charge", "ship"]


IN_PROCESSES = """
import time
from pathlib import Path
from quorate import Scheduler, SyncContext

app = Scheduler(name="shop")

def wait(name):
    Path(name).touch()
    time.sleep(60)

@app.task(kind="process", max_retries=0)
def plain():
    wait("plain")

@app.task(kind="process", max_retries=0)
def with_checkpoint(ctx: SyncContext):
    ctx.checkpoint(1)
    wait("with_checkpoint")

@app.task(kind="process", max_retries=0)
def with_step(ctx: SyncContext):
    ctx.run("prepare", int)
    ctx.run("wait", wait, "with_step")
"""


@pytest.mark.real
async def test_the_rule_holds_in_pool_processes(
    observed: ObservedNode, start_process: StartProcess, tmp_path: Path
) -> None:
    flags = "--grace-seconds", "0.1", "--processes", "3"
    worker = await start_process(IN_PROCESSES, *flags, cwd=tmp_path)
    jobs = {name: await observed.add(name) for name in ("plain", "with_checkpoint", "with_step")}
    await observed.until(lambda: all((tmp_path / name).exists() for name in jobs))
    worker.terminate()
    await ended(worker)
    assert [*map(observed.status, jobs.values())] == ["failed", "pending", "pending"]
    assert observed.job(jobs["plain"])["error_type"] == "worker_stopped"


@simulation()
async def test_a_function_that_fails_in_its_first_step_cleans_up(cluster: ObservedCluster) -> None:
    effects: list[str] = []

    async def load() -> None:
        effects.append("load")
        await asyncio.sleep(3600)

    @cluster.app.task(max_retries=0)
    async def migrate(ctx: Context) -> None:
        try:
            await ctx.run("load", load)
        finally:
            await ctx.run("unlock", effects.append, "unlock")

    worker = await cluster.start_worker(grace=0)
    job = await migrate.submit()
    await cluster.until(lambda: "load" in effects)
    worker.stop()
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["error_type"] == "worker_stopped"
    assert effects == ["load", "unlock"]


@pytest.mark.parametrize("fault", ["deploy", "kill", "timeout"])
@simulation(worker_return_seconds=10)
async def test_a_durable_function_undoes_its_steps(cluster: ObservedCluster, fault: str) -> None:
    effects: list[str] = []

    async def load() -> None:
        effects.append("load")
        await asyncio.sleep(3600)

    @cluster.app.task(timeout=60, **ONCE)
    async def migrate(ctx: Context) -> None:
        await ctx.run("lock", effects.append, "lock")
        try:
            await ctx.run("load", load)
        finally:
            await ctx.run("unlock", effects.append, "unlock")

    worker = await cluster.start_worker(grace=0)
    job = await migrate.submit()
    await cluster.until(lambda: "load" in effects)
    if fault == "kill":
        cluster.kill_worker(worker)
    elif fault == "deploy":
        worker.stop()
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["status"] == "failed"
    assert effects == ["lock", "load", "unlock"]


@pytest.mark.parametrize("options", [ONCE, {"max_retries": 0}])
@simulation()
async def test_an_open_circuit_breaker_does_not_repeat_the_job(
    cluster: ObservedCluster, options: dict[str, Any]
) -> None:
    @cluster.app.task(**options)
    async def load() -> None:
        raise ConnectionError

    await cluster.app.client.task_names.change("load", breaker=1)
    await cluster.start_worker()
    for _ in range(2):
        job = await cluster.finished((await load.submit()).id)
        assert (job["status"], job["attempt"]) == ("failed", 1)


@simulation()
async def test_an_open_circuit_breaker_lets_a_job_resume_from_its_checkpoint(
    cluster: ObservedCluster,
) -> None:
    @cluster.app.task(max_retries=0)
    async def load(ctx: Context) -> None:
        if ctx.last_checkpoint is None:
            ctx.checkpoint(1)
            raise ConnectionError

    await cluster.app.client.task_names.change("load", breaker=1)
    await cluster.start_worker()
    job = await cluster.finished((await load.submit()).id)
    assert (job["status"], job["attempt"]) == ("completed", 2)


async def run_through_faults(cluster: ObservedCluster, seed: int) -> list[str]:
    """Submits jobs between random faults, and returns their ids once they have ended."""
    rng = random.Random(seed)
    jobs: list[str] = []

    def spawn() -> Any:
        return cluster.spawn_worker(
            grace=rng.choice([0, 1]), protocol=rng.choice(["stream", "poll"])
        )

    workers = [spawn(), spawn()]
    for _ in range(8):
        await submit_each(cluster.app, jobs)
        await asyncio.sleep(rng.uniform(0, 3.5))
        leader = cluster.urls.index(cluster.leader.raft.leader_http)
        faults = rng.sample(["kill", "deploy", "leader", "stall"], rng.randint(1, 3))
        for fault in faults:
            if fault == "leader":
                cluster.kill(leader)
            elif fault == "stall":
                cluster.stall_commits(rng.uniform(0, 6))
            else:
                worker = workers.pop(0)
                workers.append(spawn())
                if fault == "kill":
                    cluster.kill_worker(worker)
                else:
                    worker.stop()
            await asyncio.sleep(rng.choice([0, 0.002, 1]))
        await asyncio.sleep(8)
        if "leader" in faults:
            cluster.restart(leader)
    await cluster.until(lambda: not cluster.leader.raft.state.tables.jobs)
    return jobs


@pytest.mark.parametrize("seed", first(2, range(40)))
@simulation(nodes=3, worker_return_seconds=10)
async def test_no_job_starts_twice_through_faults(cluster: ObservedCluster, seed: int) -> None:
    starts = declare(cluster.app, **ONCE)
    jobs = await run_through_faults(cluster, seed)
    assert max(starts.values()) == 1
    views = [await cluster.app.client.jobs.get(job) for job in jobs]
    assert {view.status for view in views} == {"completed", "failed"}
    for item, view in enumerate(views):
        if view.error_type != "worker_lost":  # A lost worker may never have received the job.
            assert view.error_type in (None, "worker_stopped")
            assert starts[item] == 1 or view.name == "with_steps"


@simulation(nodes=3, worker_return_seconds=10)
async def test_those_faults_repeat_only_jobs_with_progress_by_default(
    cluster: ObservedCluster,
) -> None:
    starts = declare(cluster.app, max_retries=0)
    jobs = await run_through_faults(cluster, seed=0)
    views = [await cluster.app.client.jobs.get(job) for job in jobs]
    assert {view.name for item, view in enumerate(views) if starts[item] > 1} == {*RESUMING}


@pytest.mark.parametrize("option", ["on_shutdown", "children_must_finish"])
def test_an_invalid_option_is_refused(option: str) -> None:
    with pytest.raises(TaskDefinitionError, match=f"task load: {option} must be .*, not 'no'"):
        declare(Scheduler(name="shop"), **{option: "no"})
