"""Durable functions that run on every release. As a program, it puts two jobs of each to sleep on a
node with the given data folder and address, and prints their ids."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

from code_forms import FORMS

import quorate
from quorate import Context, NonRetryable, Scheduler, SyncContext, Worker
from quorate.testing import local_node

# The earlier releases run this file as a program, and have no names for applications.
app = Scheduler() if __name__ == "__main__" else Scheduler(name="shop")
effects: dict[str, list[str]] = {}


def note(effect: str) -> str:
    effects.setdefault(quorate.current().job_id, []).append(effect)
    return effect


def decline() -> None:
    raise NonRetryable("declined")


@app.task()
def book() -> str:
    return note("book")


@app.task()
async def order(form: str, ctx: Context) -> None:
    async def body() -> None:
        await asyncio.gather(ctx.run("charge", note, "charge"), ctx.sleep("pause", 0.01))
        assert await ctx.call("book", book) == "book"
        with suppress(NonRetryable):
            await ctx.run("discount", decline)
        if form == "after_timeout":
            with suppress(TimeoutError):
                await asyncio.wait_for(ctx.event("early", "paid", timeout="9d"), 0.2)
                await ctx.run("bonus", note, "bonus")
        await ctx.event("paid", timeout="9d")
        await ctx.run("ship", note, "ship")

    guard = FORMS["guard"].get(form, FORMS["guard"]["try_finally"])
    await guard(body, partial(ctx.run, "release", note, "release"))


@app.task()
def plain(form: str, ctx: SyncContext) -> None:
    def body() -> None:
        ctx.run("charge", note, "charge")
        ctx.event("paid", timeout="9d")
        ctx.run("ship", note, "ship")

    FORMS["plain guard"][form](body, lambda: ctx.run("release", note, "release"))


async def main(data: str, listen: str, *more_forms: str) -> None:
    cases = [("order", form) for form in (*FORMS["guard"], *more_forms)]
    cases += [("plain", form) for form in FORMS["plain guard"]]
    async with local_node(Path(data), listen=listen) as url:
        app.use_nodes(url)
        jobs = [await app.submit(*case) for case in cases for _ in range(2)]
        async with Worker(app, slots=50):  # It suspends the functions when it stops.
            for job in jobs:
                while "paid" not in [step.name for step in await app.client.jobs.steps(job.id)]:
                    await app.client.jobs.get(job.id, wait=0.05)
        await app.close()
    print(json.dumps([quorate.__file__, [job.id for job in jobs]]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
