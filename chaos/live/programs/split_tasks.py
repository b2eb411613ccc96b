"""The tasks of `chaos.live.splits`. Each start of a job is appended to the file SPLITS_BOOK.

As a program, it submits a job for each argument and checks the results. It uses only what the last
release offers, because it also runs with that.
"""

import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Any

from quorate import Context, Scheduler

app = Scheduler(name="splits")


def note(label: str, ctx: Context) -> None:
    with Path(os.environ["SPLITS_BOOK"]).open("ab", buffering=0) as book:
        book.write(f"{label} {ctx.job_id} {ctx.attempt} {time.monotonic()}\n".encode())


@app.task(name="mark")
async def mark(label: str, ctx: Context) -> str:
    note(label, ctx)
    return label


@app.task(name="hold")
async def hold(until: str, ctx: Context) -> int:
    """Runs until the file `until` exists, and returns its attempt number."""
    note("hold", ctx)
    while not Path(until).exists():  # noqa: ASYNC110  (another process creates it)
        await asyncio.sleep(0.1)
    return ctx.attempt


@app.task(name="nap")
async def nap(ctx: Context) -> Any:
    """A durable function that sleeps until the event `wake`."""
    await ctx.run("before", lambda: note("nap", ctx))
    woken = await ctx.event("wake", timeout="1h")
    return woken and woken.payload


@app.task(name="tick")
async def tick(ctx: Context) -> None:
    note("tick", ctx)


@app.task(name="large")
async def large(size: int) -> str:
    return "x" * size


@app.task(name="hooked")
async def hooked(ctx: Context, event: str = "", body: Any = None) -> None:
    note("hooked", ctx)


async def submit_all(labels: list[str]) -> None:
    async with app.client as client:
        handles = [await client.submit("mark", label) for label in labels]
        assert [await handle.result() for handle in handles] == labels


if __name__ == "__main__":
    asyncio.run(submit_all(sys.argv[1:]))
