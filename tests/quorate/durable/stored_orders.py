"""Orders whose journals lack what later feature levels record.

With release 0.7.0 on PYTHONPATH, `python stored_orders.py FOLDER LEVEL [NAME]` runs them on a node
at that feature level, in an application with that name or without one. It leaves the node's data in
FOLDER/data, and the orders' ids and effects in FOLDER/ledger.json.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

from quorate import Context, NonRetryable, Scheduler, Worker, current
from quorate.testing import local_node

LISTEN = "127.0.0.1:1"  # The name of the node in the stored data.
FAILING = ("call", "random key", "random key with undo")


def check(address: str) -> None:
    if address == "bad":
        raise NonRetryable("no such address")


class Orders:
    """`effects` has the idempotency keys of each order's charges, and its other effects."""

    def __init__(self, url: str, name: str | None = None) -> None:
        self.app = app = Scheduler(url, name=name)
        self.effects: dict[str, list[str]] = {name: [] for name in (*FAILING, "retried")}
        self.is_down = False

        @app.task(name="pay", max_retries=0)
        async def pay(ctx: Context) -> None:
            await ctx.run("charge", self._charge, "call")

        @app.task(name="call", max_retries=0)
        async def call(address: str, ctx: Context) -> None:
            await ctx.sleep("basket", 0.1)
            await ctx.call("pay", pay)
            await ctx.run("ship", check, address)

        async def with_random_key(address: str, ctx: Context) -> None:
            await self._with_random_key(address, ctx)

        for task in FAILING[1:]:
            app.task(name=task, max_retries=0)(with_random_key)

        @app.task(name="retried", max_retries=0)
        async def retried(ctx: Context) -> None:
            await ctx.run("reserve", self.effects["retried"].append, "reserve")
            await ctx.run("charge", self._charge, "retried")
            await ctx.event("go", timeout="3600d")
            await ctx.run("ship", self.effects["retried"].append, "ship")

    async def _with_random_key(self, address: str, ctx: Context) -> None:
        effects, options = self.effects[ctx.name], dict[str, Any]()
        if ctx.name.endswith("undo"):
            options["undo"] = lambda _: effects.append("refund")
        await ctx.with_options(undo=lambda _: None).run("reserve", int)
        key = await ctx.uuid("key")
        await ctx.with_options(**options).run("charge", effects.append, str(key))
        await ctx.run("ship", check, address)

    def _charge(self, order: str) -> None:
        self.effects[order].append(current().step_key)
        if self.is_down:
            raise NonRetryable("declined")


async def main(folder: str, level: str, name: str | None = None) -> None:
    async with local_node(
        Path(folder, "data"), feature_level_max=int(level), advertise=LISTEN
    ) as url:
        orders = Orders(url, name)
        app, jobs = orders.app, orders.app.client.jobs
        async with Worker(app):  # It suspends the retried function when it stops.
            ids = {each: (await app.submit(each, "bad")).id for each in FAILING}
            for job_id in ids.values():
                assert (await jobs.get(job_id, wait=30)).status == "failed"
            orders.is_down = True
            ids["retried"] = (await app.submit("retried")).id
            await jobs.get(ids["retried"], wait=30)
            orders.is_down = False
            await jobs.retry(ids["retried"])
            while "go" not in [step.name for step in await jobs.steps(ids["retried"])]:
                await jobs.get(ids["retried"], wait=0.05)
        Path(folder, "ledger.json").write_text(json.dumps([ids, orders.effects]))
        await app.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
