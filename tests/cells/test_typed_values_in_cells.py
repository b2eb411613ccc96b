"""Stored types outlast a split and a restore from a backup."""

import asyncio
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from cluster.machine import invariants
from quorate import Context, NonRetryable, Scheduler, Worker
from tests.cells.cell_rig import ADMIN, running_cells, until

VALUE = {"price": Decimal("19.90"), 7: datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))}


class Shop:
    """Leaves a typed value in each place of a cluster, and reads all of them later."""

    def __init__(self, url: str, key: str) -> None:
        self.app = app = Scheduler(url, key=key, name="shop")
        self.seen = seen = dict[str, Any]()
        self.is_ready = False

        @app.task()
        async def echo(name, value):
            seen[name] = value
            return value

        @app.task()
        async def order(ctx: Context, argument):
            step = await ctx.run("make", lambda: None if self.is_ready else VALUE)
            if not self.is_ready:
                ctx.checkpoint(VALUE)
                await ctx.publish("state", VALUE)
                raise NonRetryable("not yet")
            seen.update(argument=argument, step=step, checkpoint=ctx.last_checkpoint)

        @app.task()
        async def listen(ctx: Context):
            await ctx.event("go", timeout="1h")
            seen["message"] = (await ctx.receive("next", timeout="1h")).payload
            seen["event"] = (await ctx.event("paid", timeout="1h")).payload

        @app.task()
        async def make():
            return VALUE

        @app.task()
        async def take(make, go):
            seen["input"] = make

        self.flow = app.workflow("flow")
        self.flow.add(take, after=[self.flow.add(make), self.flow.wait("go", event="go")])

    async def store(self) -> None:
        app, tasks = self.app, self.app.tasks
        async with Worker(app):
            self.finished = await tasks["make"].submit()
            self.failed = await tasks["order"].submit(VALUE)
            self.listener = await tasks["listen"].submit()
            self.run = await self.flow.submit()
            await self.listener.send(VALUE)
            await app.client.events.send("paid", VALUE)
            self.delayed = await tasks["echo"].submit("delayed", VALUE, delay="1h")
            payload = {"name": "schedule", "value": VALUE}
            await app.client.schedules.put("s", tasks["echo"], every="1d", payload=payload)
            await asyncio.gather(self.finished.wait(), self.failed.wait())

    async def check(self) -> None:
        app, seen = self.app, self.seen
        self.is_ready = True
        seen["result"] = await self.finished.result()
        seen["state"] = await self.failed.state("state")
        async with Worker(app):
            await app.client.jobs.retry(self.failed.id)
            await app.client.jobs.change(self.delayed.id, delay=0)
            await app.client.schedules.trigger("s")
            await app.client.events.send("go")
            await until(lambda: len(seen) == 10)
        await app.close()
        assert {name: repr(value) for name, value in seen.items()} == dict.fromkeys(
            seen, repr(VALUE)
        )


async def test_a_split_moves_the_types_of_a_tenant(tmp_path: Path) -> None:
    async with running_cells(tmp_path, has_tls=False) as cells:
        home = cells.nodes["home"]
        shop = Shop(cells.url("home"), await cells.key(tenant="red"))
        await shop.store()
        settings = cells.settings("c2", join=True, peers=(home.raft.node_id,))
        split = {"into": "c2", "tenants": ["red"], "members": [settings.advertise]}
        await cells.must("home", "PUT", "/v1/cells/home/split", split)
        await cells.start(settings)
        await until(lambda: not home.raft.state.tables.jobs)
        invariants.check_invariants(home.raft.state)
        await shop.check()


@pytest.mark.real
async def test_a_backup_has_the_types(tmp_path: Path) -> None:
    async with running_cells(tmp_path, has_tls=False) as cells:
        shop = Shop(cells.url("home"), ADMIN)
        await shop.store()
        await cells.restore("home", await cells.backup("home"))
        await shop.check()
