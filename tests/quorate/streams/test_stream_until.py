"""`job.stream(until=...)` ends with one step."""

import asyncio
from typing import Any

import pytest
from encrypted_tenant import encrypted_app
from observed_nodes import ObservedCluster, simulation

from cluster.actors.workers import stream_chunks
from quorate import (
    Context,
    Gap,
    JobCancelled,
    JobFailed,
    NonRetryable,
    Restart,
    Scheduler,
    Task,
    Worker,
)
from quorate.errors import NotFound
from quorate.testing import eager


async def say(ctx: Context, text: str) -> None:
    await ctx.send(text)


def writer(
    app: Scheduler, *, pause: float = 0, errors: tuple[Exception, ...] = (), waits: bool = True
) -> Task[str]:
    failures = [*errors]

    @app.task
    async def translate(ctx: Context) -> None:
        await ctx.run("words", say, ctx, "translated")

    @app.task
    async def write(ctx: Context) -> str:
        async def draft() -> None:
            await ctx.send("a")
            if failures:
                raise failures.pop()
            await asyncio.sleep(pause)
            await ctx.send("b")

        await ctx.run("plan", say, ctx, "plan")
        await ctx.run("draft", draft)
        await ctx.run(("quiet", 1), int)
        await ctx.run(("draft", 2), say, ctx, "second")
        with ctx.streaming():
            await ctx.call("translate", translate)
        await ctx.run("review", say, ctx, "review")
        if waits:
            await ctx.event("publish", timeout=200)
        return "published"

    return write


async def pieces(job: Any, **options: Any) -> list[Any]:
    return [piece async for piece in job.stream(**options)]


DRAFT = ["plan", "a", "b"]
EXPECTED = {
    "plan": ["plan"],
    "draft": DRAFT,
    ("quiet", 1): DRAFT,
    "translate": [*DRAFT, "second", "translated"],
}


async def test_early_and_late_readers_of_a_tenant_get_the_same() -> None:
    async with encrypted_app() as app:
        write = writer(app, pause=1)
        async with Worker(app):
            job = await write.submit()
            for has_ended in (False, False, True):
                if has_ended:
                    await app.client.events.send("publish")
                    await job.result()
                read = await asyncio.gather(*(pieces(job, until=name) for name in EXPECTED))
                assert read == [*EXPECTED.values()]
                assert (await job.job()).finished == has_ended
            assert await pieces(job, step="draft", until="draft") == ["a", "b"]
            with pytest.raises(NotFound, match="without a step or call 'darft'"):
                await pieces(job, until="darft")
            await asyncio.sleep(stream_chunks.RETENTION_S + 15)
            assert {*await pieces(job, until="draft")} == {Gap()}


@simulation()
async def test_a_retry_of_the_step_does_not_end_the_stream(cluster: ObservedCluster) -> None:
    write = writer(cluster.app, errors=(ValueError(),))
    await cluster.start_worker()
    job = await write.submit()
    assert await pieces(job, until="draft") == ["plan", "a", Restart("draft"), "a", "b"]


@simulation()
async def test_a_failure_or_cancellation_raises(cluster: ObservedCluster) -> None:
    write = writer(cluster.app, errors=(NonRetryable("no ink"),))
    await cluster.start_worker()
    job = await write.submit()
    for name in ("draft", "review"):
        with pytest.raises(JobFailed, match="no ink"):
            await pieces(job, until=name)
    await cluster.app.client.jobs.retry(job.id)
    assert (await pieces(job, until="draft"))[-2:] == ["a", "b"]
    await job.cancel()
    with pytest.raises(JobCancelled):
        await pieces(job, until="unreached")


@simulation()
async def test_a_failed_step_raises_although_the_job_goes_on(cluster: ObservedCluster) -> None:
    @cluster.app.task
    async def write(ctx: Context) -> None:
        try:
            await ctx.with_options(max_retries=0).run("draft", int, "x")
        except ValueError:
            await ctx.sleep("pause", "1d")

    await cluster.start_worker()
    with pytest.raises(JobFailed) as raised:
        await pieces(await write.submit(), until="draft")
    assert raised.value.error_type == "ValueError"


@pytest.mark.parametrize("seconds", [5, 10.01, 20])
@simulation(nodes=3)
async def test_a_change_of_leader_loses_no_piece(cluster: ObservedCluster, seconds: float) -> None:
    write = writer(cluster.app, pause=10)
    await cluster.start_worker()
    job = await write.submit()
    early = asyncio.create_task(pieces(job, until="draft"))
    await asyncio.sleep(seconds)
    cluster.world.kill_leader()
    late = await pieces(job, until="draft")
    assert late[-3:] == DRAFT
    assert late[:-3] in ([], [Gap()])  # The new leader lacks the pieces of the later call.
    assert await early == DRAFT


def test_the_kit_and_the_blocking_client_agree() -> None:
    app = Scheduler(name="shop")
    write = writer(app, errors=(NonRetryable("no ink"),), waits=False)
    with eager(app):
        with pytest.raises(JobFailed, match="no ink"):
            list(write.submit_sync().stream(until="draft"))
        job = write.submit_sync()
        assert {name: list(job.stream(until=name)) for name in EXPECTED} == EXPECTED
