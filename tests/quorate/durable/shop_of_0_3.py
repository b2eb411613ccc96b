"""A plain application that was written for release 0.3.0, with work that depends on its behaviours.

`python shop_of_0_3.py FOLDER` starts that work with the release on PYTHONPATH, and leaves it asleep
in FOLDER/data. With a second argument, the same release then wakes the work and prints its effects.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quorate import Context, NonRetryable, Scheduler, SyncContext, Worker, __version__
from quorate.testing import local_node

if TYPE_CHECKING:
    from sqlite3 import Connection

LISTEN = "127.0.0.1:1"  # The name of the node in the stored data.
FUNCTIONS = ("review", "review_plain", "review_call", "refund", "unlock", "price")
FLOWS = ("load_flow", "scale_flow", "verdict_flow")


@dataclass
class Approved:
    order: str


@dataclass
class Declined:
    order: str


def decide() -> Approved | Declined:
    return Declined("A1")


def audit(database: Connection | None) -> str:
    return "audited"


class Shop:
    """The application. `effects` lists what each function or workflow has done."""

    def __init__(self, url: str, **options: Any) -> None:
        self.app = Scheduler(url, **options)
        self.effects: defaultdict[str, list[str]] = defaultdict(list)
        self._add_reviews()
        self._add_functions()
        self.flows = []
        if __version__ != "0.2.0":  # That release cannot declare them.
            self.flows = [self._load_flow(), self._scale_flow(), self._verdict_flow()]

    def _add_reviews(self) -> None:
        app, effects = self.app, self.effects

        def action(verdict: object) -> str:
            return "apologise" if isinstance(verdict, Declined) else "ship"

        @app.task(name="review")
        async def review(ctx: Context) -> None:
            verdict = await ctx.run("decide", decide)
            await ctx.event("go", timeout="3600d")
            await ctx.run("act", effects["review"].append, action(verdict))

        @app.task(name="review_plain")
        def review_plain(ctx: SyncContext) -> None:
            ctx.event("go", timeout="3600d")
            ctx.run("act", effects["review_plain"].append, action(ctx.run("decide", decide)))

        decider = app.task(name="decide")(decide)

        @app.task(name="review_call")
        async def review_call(ctx: Context) -> None:
            await ctx.event("go", timeout="3600d")
            verdict = await ctx.call("decide", decider)
            await ctx.run("act", effects["review_call"].append, action(verdict))

    def _add_functions(self) -> None:
        app, effects = self.app, self.effects

        @app.task(name="refund", max_retries=3, on_error="fail")
        async def refund(ctx: Context) -> None:
            await ctx.run("charge", effects["refund"].append, "charge")
            try:
                await ctx.event("go", timeout="3600d")
                if "refund" not in effects["refund"]:
                    raise ConnectionError("the warehouse is down")
                await ctx.run("ship", effects["refund"].append, "ship")
            except ConnectionError:
                await ctx.run("refund", effects["refund"].append, "refund")
                raise

        @app.task(name="unlock")
        async def unlock(ctx: Context) -> None:
            try:
                await ctx.run("reserve", int)
            finally:
                await ctx.event("go", timeout="3600d")
                await ctx.run("unlock", effects["unlock"].append, "unlock")

        @app.task(name="price")
        async def price(ctx: Context) -> None:
            await ctx.run("audit", audit, None)
            await ctx.event("go", timeout="3600d")
            amount = await ctx.run("amount", lambda: Decimal("1.50"))
            await ctx.run("bill", effects["price"].append, repr(amount))

    def _load_flow(self) -> Any:
        flow, effects = self.app.workflow("load_flow"), self.effects

        @flow.task()
        async def reserve() -> None:
            return

        @reserve.undo()
        async def release() -> None:
            effects["load_flow"].append("undo")

        @flow.task(after=flow.wait("gate", event="go", after=reserve))
        async def load() -> None:
            raise NonRetryable("the file is corrupt")

        @flow.task(after=load.failed)
        async def page() -> None:
            effects["load_flow"].append("page")

        return flow

    def _scale_flow(self) -> Any:
        flow, effects = self.app.workflow("scale_flow"), self.effects

        @flow.task()
        async def factor() -> int:
            return 10

        @flow.task(after=flow.wait("scale_gate", event="go", after=factor))
        async def items() -> list[int]:
            return [1, 2]

        @flow.task(each=items)
        async def scale(item: int, factor: int = 1) -> int:
            return item * factor

        @flow.task(after=scale)
        async def total(scale: list[int]) -> None:
            effects["scale_flow"].append(str(sum(scale)))

        return flow

    def _verdict_flow(self) -> Any:
        flow, effects = self.app.workflow("verdict_flow"), self.effects

        @flow.task(after=flow.wait("verdict_gate", event="go"))
        async def verdict() -> Approved | Declined:
            return decide()

        @flow.task(after=verdict)
        async def act(verdict: Approved | Declined) -> None:
            effects["verdict_flow"].append(type(verdict).__name__)

        return flow

    async def start(self) -> dict[str, str]:
        """Runs all work up to its wait, and returns the ids."""
        client = self.app.client
        ids = {name: (await self.app.submit(name)).id for name in FUNCTIONS}
        ids |= {flow.name: (await flow.submit()).id for flow in self.flows}
        async with Worker(self.app, slots=20):  # It suspends the functions when it stops.
            for name in FUNCTIONS:
                while "go" not in [step.name for step in await client.jobs.steps(ids[name])]:
                    await client.jobs.get(ids[name], wait=0.05)
        return ids

    async def wake(self, ids: dict[str, str]) -> None:
        await self.app.client.jobs.cancel(ids["unlock"])
        await self.app.client.events.send("go")

    async def outcomes(self, ids: dict[str, str]) -> dict[str, list[str]]:
        """Runs a worker until all work has ended or stopped. Returns its effects and status."""
        async with Worker(self.app, slots=20):
            statuses = {name: await self._job_status(ids[name]) for name in FUNCTIONS}
            for name in ids.keys() & FLOWS:
                statuses[name] = (await self.app.client.workflows.get(ids[name], wait=50)).status
        return {name: [*self.effects[name], status] for name, status in statuses.items()}

    async def _job_status(self, job_id: str) -> str:
        while (job := await self.app.client.jobs.get(job_id, wait=0.05)).finished_at is None:
            if job.error_type == "ReplayDiverged":
                return "stopped"
        return job.status


async def main(folder: str, *wakes: str) -> None:
    async with local_node(Path(folder, "data"), advertise=LISTEN) as url:
        shop = Shop(url)
        ids = await shop.start()
        Path(folder, "ids.json").write_text(json.dumps(ids))
        if wakes:
            shop.effects.clear()
            await shop.wake(ids)
            print(json.dumps(await shop.outcomes(ids)))
        await shop.app.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
