"""Small programs of a plain `Scheduler()`, whose results differ between releases or with `strict`.

`python probes_of_0_3.py` prints their results under the release on PYTHONPATH.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from quorate import Context, QuorateError, Scheduler, Worker
from quorate.testing import local_node, run_task

Probe = Callable[[Scheduler], Awaitable[Any]]
PROBES: list[Probe] = []


def probe(function: Probe) -> Probe:
    PROBES.append(function)
    return function


@dataclass
class Card:
    number: str


@dataclass
class Cash:
    number: str


def pay() -> Card | Cash:
    return Cash("7")


@probe
async def union_result(app: Scheduler) -> str:
    job = await app.task(name="pay")(pay).submit()
    async with Worker(app):
        return type(await job.result(30)).__name__


@probe
async def union_step_in_the_test_kit(app: Scheduler) -> Any:
    @app.task()
    async def order(ctx: Context) -> str:
        return type(await ctx.run("pay", pay)).__name__

    return await run_task(order)


@probe
async def changed_value(app: Scheduler) -> Any:
    @app.task()
    async def price(ctx: Context) -> str:
        return repr(await ctx.run("amount", lambda: Decimal("1.50")))

    return await run_task(price)


@probe
async def value_in_a_handler(app: Scheduler) -> str:
    @app.task(max_retries=1)
    async def flaky(ctx: Context) -> None:
        await ctx.run("first", int)
        try:
            if ctx.attempt == 1:
                raise ConnectionError
        except ConnectionError:
            await ctx.now()
            raise

    job = await flaky.submit()
    async with Worker(app):
        return (await job.wait(30)).status


@probe
async def step_with_impossible_join(app: Scheduler) -> None:
    flow = app.workflow("join")
    flow.task(after=flow.wait("pause", 1), join=5)(pay)


@probe
async def step_after_success_and_failure(app: Scheduler) -> None:
    flow = app.workflow("both")
    pause = flow.wait("pause", 1)
    flow.task(after=[pause, pause.failed])(pay)


@probe
async def one_key_for_many(app: Scheduler) -> None:
    @app.task()
    async def mail(address: str) -> None:
        return

    await mail.submit_many(["ann", "bob"], key="k", on_conflict="return")


@probe
async def task_of_a_lock_holder(app: Scheduler) -> str:
    lock = app.lock("database")

    async def enter() -> None:
        async with lock:
            return

    async with lock:
        second = asyncio.create_task(enter())
        await asyncio.wait([second], timeout=1)
        has_entered = second.done()
    await second
    return "enters" if has_entered else "waits"


@probe
async def long_rule(app: Scheduler) -> None:
    await app.client.rules.set("long", event="e" * 129, job={"name": "pay"})


async def results() -> dict[str, Any]:
    """Returns the result of each probe, or the class of its exception."""
    found = {}
    async with local_node() as url:
        for each in PROBES:
            app = Scheduler(url)
            try:
                found[each.__name__] = await each(app)
            except QuorateError as error:
                found[each.__name__] = type(error).__name__
            await app.close()
    return found


if __name__ == "__main__":
    print(json.dumps(asyncio.run(results())))
