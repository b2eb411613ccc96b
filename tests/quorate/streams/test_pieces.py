"""Tests stream chunks from `ctx.send` to `job.stream()`, with a real node."""

import asyncio
import math
from typing import Any, Literal

import pytest

from cluster.actors.workers import stream_chunks as pieces
from quorate import Context, JobFailed, Restart, RetryLater, Scheduler, SyncContext, Worker
from quorate.application.durable import stream_chunks as sending
from quorate.testing import local_node

pytestmark = pytest.mark.usefixtures("forked")

app = Scheduler(name="shop")
LONG = "x" * 100


@app.task()
async def on_loop(count: int, ctx: Context) -> None:
    for number in range(count):
        await ctx.send([number, LONG])


@app.task()
def in_thread(count: int, ctx: Context) -> None:
    for number in range(count):
        ctx.send([number, LONG])


@app.task(kind="process")
def in_process(count: int, ctx: Context) -> None:
    for number in range(count):
        ctx.send([number, LONG])


@app.task(max_retries=0)
async def without_waiting(count: int, ctx: Context) -> None:
    for number in range(count):
        ctx.send([number, LONG * 100])


@pytest.mark.counts_work
@pytest.mark.real
async def test_chunks_arrive_while_the_job_runs_and_then_its_result() -> None:
    go_on = asyncio.Event()
    async with local_node() as url:
        app = Scheduler(url, name="shop")

        @app.task()
        async def answer(question: str, ctx: Context) -> dict[str, int]:
            for word in ("It", " is", " 42"):
                await ctx.send(word)
            await go_on.wait()
            ctx.send({"source": question})
            return {"words": 3}

        @app.task()
        def rows(count: int, ctx: Context) -> int:
            for number in range(count):
                ctx.send([number])
            return count

        @app.task(max_retries=0)
        async def fail(ctx: Context) -> None:
            await ctx.send("so far")
            raise ValueError("no further")

        async with Worker(app):
            stream = (await answer.submit("why")).stream()
            seen: list[Any] = []
            with pytest.raises(asyncio.InvalidStateError):
                _ = stream.result
            async for piece in stream:
                seen.append(piece)
                if len(seen) == 2:
                    break
            async for piece in stream:
                seen.append(piece)
                go_on.set()
            assert seen == ["It", " is", " 42", {"source": "why"}]
            assert stream.result == {"words": 3}

            job = await rows.submit(5_000)
            assert [piece async for piece in job.stream()] == [[n] for n in range(5_000)]
            assert [piece async for piece in job.stream()] == [[n] for n in range(5_000)]  # late

            blocking = app.handle_sync(job.id).stream()
            assert len(await asyncio.to_thread(lambda: [*blocking])) == blocking.result == 5_000

            told, failing = [], (await fail.submit()).stream()
            with pytest.raises(JobFailed, match="no further"):
                async for piece in failing:
                    told.append(piece)
            assert told == ["so far"]
            with pytest.raises(JobFailed):  # Reading again raises the same error.
                _ = [piece async for piece in failing]
        await app.close()


async def test_a_retry_sends_a_restart_marker(monkeypatch: pytest.MonkeyPatch) -> None:
    # Keep the leader "new", so that it expects workers to resend chunks. Jobs that start after the
    # election have nothing to resend, and must not be affected.
    monkeypatch.setattr(pieces, "YOUNG_S", math.inf)
    async with local_node() as url:
        app = Scheduler(url, name="shop")
        tries: list[str] = []

        async def write(ctx: Context, name: str, fails: int) -> str:
            tries.append(name)
            await ctx.send(f"{name}{tries.count(name)}")
            if tries.count(name) <= fails:
                raise ConnectionError(name)
            return name

        @app.task(max_retries=2, retry={"strategy": "fixed", "base_seconds": 0.01})
        async def plain(ctx: Context) -> None:
            await ctx.send(ctx.attempt)
            if ctx.attempt == 1:
                raise ConnectionError

        @app.task(max_retries=2, retry={"strategy": "fixed", "base_seconds": 0.01})
        async def steps(ctx: Context) -> None:
            await ctx.run("a", write, ctx, "a", 0)
            await ctx.run(("b", 7), write, ctx, "b", 1)
            if ctx.attempt == 1:
                raise RetryLater(0.01)
            await ctx.run("c", write, ctx, "c", 0)

        @app.task(max_retries=2, retry={"strategy": "fixed", "base_seconds": 0.01})
        async def falls_silent(ctx: Context) -> None:
            if ctx.attempt == 1:
                await ctx.send("void")
                raise ConnectionError

        async with Worker(app):
            told = [piece async for piece in (await plain.submit()).stream()]
            assert told == [1, Restart(), 2]
            job = await steps.submit()
            told = [piece async for piece in job.stream()]
            assert told == ["a1", "b1", Restart(("b", 7)), "b2", "c1"]
            assert [piece async for piece in job.stream(step="c")] == ["c1"]
            told = [piece async for piece in (await falls_silent.submit()).stream()]
            assert told == ["void", Restart()]
        await app.close()


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_a_job_waits_while_it_is_ahead_of_the_cluster(
    protocol: Literal["stream", "poll"], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Backpressure applies to async, thread and process tasks."""
    monkeypatch.setattr(sending, "AHEAD_BYTES", 2_000)
    async with local_node() as url:
        app.use_nodes([url])
        async with Worker(app, protocol=protocol):
            for task in on_loop, in_thread, in_process:
                job = await task.submit(300)
                assert [piece async for piece in job.stream()] == [[n, LONG] for n in range(300)]
            with pytest.raises(JobFailed, match=r"write `await ctx.send\(...\)`"):
                await (await without_waiting.submit(1_000)).result()
        await app.close()


def _write(ctx: Context, words: list[str]) -> None:
    for word in words:
        ctx.send(word)
    if ctx.attempt == 1:
        raise SystemExit  # The step is cut off, and nothing is saved of it.


async def _write_async(ctx: Context, words: list[str]) -> None:
    for word in words:
        await ctx.send(word)
    if ctx.attempt == 1:
        raise asyncio.CancelledError


@app.task(max_retries=1, retry={"strategy": "fixed", "base_seconds": 0.01})
async def renames(words: list[str], ctx: Context) -> None:
    if ctx.attempt == 1:
        await ctx.run("draft", _write_async, ctx, ["a"])
    ctx.renamed("draft", "text")
    ctx.renamed("text", "answer")
    await ctx.run("answer", _write_async, ctx, words)


@app.task(kind="process", max_retries=1, retry={"strategy": "fixed", "base_seconds": 0.01})
def renames_in_process(words: list[str], ctx: SyncContext) -> None:
    if ctx.attempt == 1:
        ctx.run("draft", _write, ctx, ["a"])
    ctx.renamed("draft", "answer")
    ctx.run("answer", _write, ctx, words)


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_step_that_was_renamed_voids_what_it_sent_under_its_old_name() -> None:
    async with local_node() as url:
        app.use_nodes([url])
        async with Worker(app):
            for task in renames, renames_in_process:
                for words in ["a", "b"], []:
                    told = [piece async for piece in (await task.submit(words)).stream()]
                    assert told == ["a", Restart("draft"), *words]
