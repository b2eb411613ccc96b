"""`ctx.submit` submits a job once, and the job is independent of its caller."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
from encrypted_tenant import encrypted_app
from observed_nodes import ObservedCluster, simulation

from quorate import (
    Context,
    EndedJob,
    Handle,
    JobFailed,
    NonRetryable,
    Scheduler,
    SyncContext,
    Worker,
)
from quorate.clients.resources.workflows import Workflows
from quorate.testing import eager, replay_jobs, simulated


@pytest.mark.parametrize("is_first_draft", [False, True])
async def test_a_replay_long_after_the_job_has_expired_submits_nothing(
    is_first_draft: bool,
) -> None:
    app = Scheduler(name="shop")
    runs = []

    @app.task
    async def price(order: int) -> Decimal:
        runs.append(order)
        return Decimal(order) / 4

    @app.task
    async def parent(ctx: Context) -> tuple[str, Decimal]:
        if is_first_draft:
            job = await ctx.run("price", price.submit, 2)
        else:
            job = await ctx.submit("price", price, 2)
        amount = await job.result()
        await ctx.sleep("pause", "90d")
        return job.id, amount

    async with simulated(app) as world:
        job = await parent.submit()
        await world.run("1m")
        world.kill_leader()
        await world.run(timedelta(days=90))
        assert await job.result() == ("2", Decimal("0.5"))
    assert runs == [2]


async def test_a_tenants_replay_needs_nothing_of_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    async with encrypted_app() as app:

        @app.task(max_retries=0)
        async def child(fails: bool) -> None:
            if fails:
                raise ValueError("no")

        @app.task
        async def parent(ctx: Context) -> str | None:
            await (await ctx.submit("good", child, False)).result()
            try:
                await (await ctx.submit("bad", child, True)).result()
            except JobFailed as error:
                await ctx.event("go", timeout="1h")
                return error.error_type
            return None

        async with Worker(app):
            job = await parent.submit()
            await asyncio.sleep(100)
            assert [each.verdict for each in await replay_jobs(app)] == ["resumes"]
            monkeypatch.delattr(Handle, "_wait")
            await app.client.events.send("go")
            await asyncio.sleep(5)
            assert (await job.job()).output == "ValueError"


@pytest.mark.parametrize("end", ["cancel", "deadline", "failure"])
@simulation()
async def test_the_job_survives_its_caller(cluster: ObservedCluster, end: str) -> None:
    undone = []

    @cluster.app.task(locks=["ledger"])
    async def child() -> str:
        await asyncio.sleep(30)
        return "done"

    @child.undo
    async def undo_child(job: EndedJob) -> None:
        undone.append(job.id)

    @cluster.app.task(locks=["ledger"], total_timeout=10 if end == "deadline" else None)
    async def parent(ctx: Context) -> None:
        await ctx.submit("child", child, key=f"{ctx.job_id}:child")
        await ctx.sleep("pause", 20)
        raise NonRetryable("no")

    await cluster.start_worker()
    job = await parent.submit(metadata={"order": "7"})
    await asyncio.sleep(5)
    (submitted,) = [each async for each in cluster.app.client.jobs.iterate(name="child")]
    assert submitted.status == "pending"  # It does not share its caller's lock.
    if end == "cancel":
        await job.cancel()
    assert (await job.wait()).status != "completed"
    ended = await cluster.app.handle(submitted.job_id).wait()
    assert (ended.output, ended.metadata) == ("done", {"order": "7"})
    assert not undone


@simulation(nodes=3)
async def test_a_loop_submits_each_job_once_despite_crashes_and_a_retry(
    cluster: ObservedCluster,
) -> None:
    runs = []
    is_broken = True

    @cluster.app.task(queue="children")
    async def child(number: int) -> None:
        runs.append(number)

    @cluster.app.task
    def parent(ctx: SyncContext) -> list[str]:
        jobs = [ctx.submit(("child", number), child, number) for number in range(3)]
        jobs += [ctx.submit("same", "child", 9, queue="children") for _ in range(2)]
        if is_broken:
            raise NonRetryable("no")
        return [job.status() for job in jobs if job.result() is None]

    cluster.lost_frames.add("woken")
    worker = await cluster.start_worker(queues=["default"])
    job = await parent.submit()
    await cluster.until(lambda: 2 in cluster.leader.raft.state.tables.jobs)
    cluster.kill_worker(worker)
    cluster.world.kill_leader()
    cluster.lost_frames.clear()
    await cluster.start_worker()
    assert (await job.wait()).status == "failed"
    is_broken = False
    await cluster.app.client.jobs.retry(job.id)
    assert await job.result() == ["completed"] * 5
    assert sorted(runs) == [0, 1, 2, 9, 9]


@simulation()
async def test_a_taken_key_gives_the_handle_of_its_job(cluster: ObservedCluster) -> None:
    @cluster.app.task
    async def child(number: int) -> int:
        return number

    @cluster.app.task
    async def parent(ctx: Context) -> int:
        return await (await ctx.submit("child", child, 2, key="one")).result()

    await cluster.start_worker(protocol="poll")
    await (await child.submit(1, key="one")).result()
    assert await (await parent.submit()).result() == 1


@simulation()
async def test_a_step_that_returns_a_handle_names_the_fix(cluster: ObservedCluster) -> None:
    @cluster.app.task
    async def child() -> None: ...

    @cluster.app.task
    async def parent(ctx: Context) -> None:
        await ctx.run("child", lambda: child.submit())  # noqa: PLW0108

    await cluster.start_worker()
    job = await parent.submit()
    await asyncio.sleep(5)
    assert "ctx.submit(name, task" in str(await job.why())


def test_eager_runs_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    app = Scheduler(name="shop")

    @app.task
    def child(number: int) -> int:
        return 2 * number

    @app.task
    async def parent(ctx: Context) -> Any:
        return await (await ctx.submit("child", child, 2)).result()

    @app.task
    def plain_parent(ctx: SyncContext) -> Any:
        return ctx.run("child", child.submit_sync, 3).result()

    with eager(app):
        assert parent.submit_sync().result() == 4
        assert plain_parent.submit_sync().result() == 6


@simulation()
async def test_a_submission_that_is_cut_off_and_made_again_is_one(cluster: ObservedCluster) -> None:
    runs = []

    @cluster.app.task
    async def child() -> None:
        runs.append(1)

    @cluster.app.task
    async def parent(ctx: Context) -> None:
        await ctx.now()
        cluster.stall_commits(1)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                await ctx.submit("child", child)
        await (await ctx.submit("child", child)).result()
        await ctx.sleep("pause", "2m")

    await cluster.start_worker()
    await (await parent.submit()).result()
    assert runs == [1]


@pytest.mark.parametrize("policy", ["cancel_previous", "after", "in_order", "replace"])
async def test_a_job_may_submit_its_successor_under_its_own_key(policy: Any) -> None:
    app = Scheduler(name="shop")
    runs: list[int] = []

    @app.task(max_retries=0)
    async def poll(ctx: Context, page: int) -> None:
        await ctx.run("read", runs.append, page)
        if page < 3:
            await ctx.submit("next", poll, page + 1, key="feed", on_conflict=policy)

    async with simulated(app, nodes=1, workers=1) as world:
        await poll.submit(1, key="feed")
        await world.run("5m")
        assert not (await app.client.jobs.list(status="failed")).items
    assert runs == [1, 2, 3]


async def test_a_submission_that_would_return_its_caller_is_refused() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    async def poll(ctx: Context) -> None:
        await ctx.submit("next", poll, key="feed")

    async with simulated(app, nodes=1, workers=1):
        with pytest.raises(JobFailed, match=r'by the calling function.*on_conflict="after"'):
            await (await poll.submit(key="feed")).result()


def submitters(app: Scheduler, runs: list[int]) -> dict[str, Any]:
    """Each takes a context, and submits work that calls `price` once."""
    flow = app.workflow("quote")

    @app.task
    async def price(order: int) -> Decimal:
        runs.append(order)
        return Decimal(order) / 4

    flow.task(price.function)
    return {
        "submit flow": lambda ctx: ctx.submit("s", flow, 2),
        "submit chain": lambda ctx: ctx.submit("s", app.chain(price.job(2))),
        "submit group": lambda ctx: ctx.submit("s", app.group(price.job(2))),
        "flow": lambda ctx: ctx.run("s", flow.submit, 2),
        "flow with key": lambda ctx: ctx.run("s", flow.submit_sync, 2, key="k"),
        "chain": lambda ctx: ctx.run("s", app.chain(app.group(price.job(2))).submit),
        "app": lambda ctx: ctx.run("s", app.submit, "price", {"order": 2}),
        "many": lambda ctx: ctx.run("s", price.submit_many, iter([2])),
        "many of app": lambda ctx: ctx.run("s", app.submit_many_sync, [price.job(2)]),
        "options": lambda ctx: ctx.with_options(timeout=9).run("s", price.submit, 2),
    }


HALF = (Decimal("0.5"), [Decimal("0.5")])


@pytest.mark.parametrize("how", submitters(Scheduler(name="names"), []))
@simulation()
async def test_every_submit_method_returns_its_handle(cluster: ObservedCluster, how: str) -> None:
    runs: list[int] = []
    submit = submitters(cluster.app, runs)[how]

    @cluster.app.task
    async def parent(ctx: Context) -> None:
        work = await submit(ctx)
        await ctx.sleep("pause", "2m")
        assert await (work[0] if "many" in how else work).result() in HALF

    @cluster.app.task
    def plain_parent(ctx: SyncContext) -> None:
        work = submit(ctx)
        ctx.sleep("pause", "2m")
        assert (work[0] if "many" in how else work).result() in HALF

    await cluster.start_worker()
    for task in (parent, plain_parent):
        await (await task.submit(max_retries=0)).result(200)
    assert runs == ([2] if "key" in how else [2, 2])


@simulation()
async def test_a_workflow_starts_once_if_its_id_was_not_saved(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs: list[int] = []
    submit, post = submitters(cluster.app, runs)["submit flow"], Workflows._post

    async def lose_answer(*arguments: Any) -> None:
        await post(*arguments)
        monkeypatch.setattr(Workflows, "_post", post)
        raise OSError

    @cluster.app.task
    async def parent(ctx: Context) -> None:
        assert await ctx.run("result", (await submit(ctx)).result) in HALF

    monkeypatch.setattr(Workflows, "_post", lose_answer)
    await cluster.start_worker()
    await (await parent.submit()).result(200)
    assert runs == [2]


@simulation()
async def test_a_workflow_survives_its_caller_unless_an_undo_cancels_it(
    cluster: ObservedCluster,
) -> None:
    flow, runs = cluster.app.workflow("slow"), {}
    flow.wait("pause", 60)

    @cluster.app.task
    async def parent(has_undo: bool, ctx: Context) -> None:
        steps = ctx.with_options(undo=(lambda run: run.cancel()) if has_undo else None)
        runs[has_undo] = await steps.run("s", flow.submit)
        await runs[has_undo].result()

    await cluster.start_worker()
    jobs = await parent.submit_many([False, True])
    await asyncio.sleep(5)
    for job in jobs:
        await job.cancel()
    assert [(await runs[each].wait()).status for each in (False, True)] == [
        "completed",
        "cancelled",
    ]


def test_eager_runs_the_workflow() -> None:
    app = Scheduler(name="shop")
    submit = submitters(app, [])["submit flow"]

    @app.task
    def parent(ctx: SyncContext) -> bool:
        return submit(ctx).result() in HALF

    with eager(app):
        assert parent.submit_sync().result()
