"""The tasks of `chaos.live.regions`. Each start of a job is appended to a file."""

import asyncio
import os
import time
from pathlib import Path

from quorate import Context, Scheduler

app = Scheduler(name="regions")


def note(label: str, ctx: Context) -> None:
    with Path(os.environ["REGIONS_BOOK"]).open("ab", buffering=0) as book:
        book.write(f"{label} {ctx.job_id} {ctx.attempt} {time.monotonic()}\n".encode())


@app.task(name="mark")
async def mark(label: str, ctx: Context) -> str:
    note(label, ctx)
    return label


@app.task(name="hold")
async def hold(until: str, ctx: Context) -> int:
    """Runs until the file `until` exists, and returns its attempt number."""
    while not Path(until).exists():  # noqa: ASYNC110  (another process creates it)
        await asyncio.sleep(0.1)
    return ctx.attempt


@app.task(name="nap")
async def nap(seconds: float, ctx: Context) -> str:
    await ctx.sleep("nap", seconds)
    return "rested"
