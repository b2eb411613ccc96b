"""Readers get a `Restart` for the pieces of an interrupted step, and for no other pieces."""

import asyncio
from typing import Literal

import pytest

from cluster.actors.workers.stream_chunks import interrupted_steps
from cluster.machine.stored.durable.rows import COMPLETED, Function, Record
from quorate import BeginAgain, Context, NonRetryable, Restart, Scheduler, Worker
from quorate.testing import local_node

app = Scheduler(name="shop")
retried = app.task(max_retries=2, retry={"strategy": "fixed", "base_seconds": 0.01})


async def write(ctx: Context, name: str, error: BaseException | None = None) -> None:
    async def step() -> None:
        await ctx.send(name)
        if error is not None:
            raise error

    await ctx.run(name, step)


async def interrupt(ctx: Context, name: str) -> None:
    """Ends the attempt inside the step, so that nothing is saved of the step."""
    await write(ctx, name, asyncio.CancelledError())


async def cut_off(ctx: Context, name: str | tuple[str, int]) -> None:
    has_sent = asyncio.Event()

    async def step() -> None:
        await ctx.send("partial")
        has_sent.set()
        await asyncio.Event().wait()

    loser = asyncio.ensure_future(ctx.run(name, step))
    await ctx.run(("winner", str(name)[:20]), has_sent.wait)
    loser.cancel()
    await asyncio.wait([loser])


@retried
async def renamed_twice(ctx: Context) -> None:
    await write(ctx, "intro")
    await (interrupt if ctx.attempt < 3 else write)(ctx, f"v{ctx.attempt}")


@retried
async def has_ended_steps(ctx: Context) -> None:
    with pytest.raises(NonRetryable):
        await write(ctx, "failed", NonRetryable("no"))
    for name in "lost", ("lost", 2), "x" * 995:
        await cut_off(ctx, name)
    await write(ctx, "completed")
    await (interrupt if ctx.attempt == 1 else write)(ctx, f"v{ctx.attempt}")


@retried
async def begins_again(ctx: Context, turn: int = 1) -> None:
    await write(ctx, f"turn {turn}")
    if turn < 3:
        raise BeginAgain({"turn": turn + 1})


@retried
async def repeats_a_cut_off_step(ctx: Context) -> None:
    await cut_off(ctx, "answer")
    await write(ctx, "answer")


EXPECTED = {
    renamed_twice: ["intro", "v1", Restart("v1"), "v2", Restart("v2"), "v3"],
    has_ended_steps: ["failed", *["partial"] * 3, "completed", "v1", Restart("v1"), "v2"],
    begins_again: ["turn 1", "turn 2", "turn 3"],
    repeats_a_cut_off_step: ["partial", Restart("answer"), "answer"],
}


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_only_interrupted_steps_restart(protocol: Literal["stream", "poll"]) -> None:
    async with local_node() as url:
        app.use_nodes([url])
        async with Worker(app, protocol=protocol):
            streams = {
                task: [piece async for piece in (await task.submit()).stream()] for task in EXPECTED
            }
        await app.close()
    assert streams == EXPECTED


def test_a_saved_step_is_found_however_its_worker_formats_json() -> None:
    row = Function(1, (Record(b'["caf\\u00e9", 1]', COMPLETED, attempt=1),))
    streamed = {'["café",1]'.encode(): 0, b"1e999": 0}
    assert interrupted_steps(streamed, 1, row, None) == [b"1e999"]
