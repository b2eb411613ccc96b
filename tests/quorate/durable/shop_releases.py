"""Deploys the releases of one durable function on a node, and records their effects."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any
from unittest.mock import patch

from quorate import NonRetryable, Scheduler, Worker, current
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.testing import local_node, replay_jobs
from quorate.testing.replay_check import Replay
from tests.quorate.application_site import Site


class Shop:
    """`done` has the effects of steps, and `keys` their idempotency keys."""

    job: Any

    def __init__(self, site: Site) -> None:
        self.site, self.jobs = site, site.client.jobs
        self.done: list[Any] = []
        self.keys: dict[Any, list[str]] = {}
        self.options: dict[str, Any] = {}  # Of the task.
        self._releases = 0

    async def effect(self, name: Any) -> str:
        key = current().step_key
        self.done.append(name)
        self.keys.setdefault(name, []).append(key)
        return str(name)

    async def step(self, name: Any, undo: Any = None) -> Any:
        options = {} if undo is None else {"undo": lambda _: self.effect(undo)}
        return await current().with_options(**options).run(name, self.effect, name)

    async def wait(self, name: Any = "go", **options: Any) -> Any:
        return await current().receive(name, **{"timeout": "1d", **options})

    def app(self, function: Any) -> Scheduler:
        app = Scheduler(self.site.url, name="shop")
        self.site._stack.push_async_callback(app.close)
        app.task(name="order", **self.options)(function)
        return app

    async def add(self, function: Any) -> Worker:
        """Starts a worker of a new release, beside the others."""
        self._releases += 1
        return await self.site.start(self.app(function), release=str(self._releases))

    async def stop(self) -> None:
        for worker in [*self.site.workers]:
            await self.site.stop(worker)

    async def deploy(self, function: Any) -> None:
        await self.stop()
        await self.add(function)
        await asyncio.sleep(2)

    async def begin(self, function: Any, **options: Any) -> None:
        worker = await self.add(function)
        assert worker.app is not None
        self.job = await worker.app.submit("order", **options)
        await asyncio.sleep(2)

    async def send(self, payload: Any = None, topic: str = "default") -> None:
        await self.job.send(payload, topic=topic)
        await asyncio.sleep(2)

    async def retry(self, **options: Any) -> None:
        """Confirms any preview, unless the options have their own `confirm`."""
        await self.jobs.retry(self.job.id, **{"confirm": "yes", **options})
        await asyncio.sleep(2)

    async def why(self) -> str:
        return (await self.jobs.why(self.job.id)).explanation

    async def check(self, function: Any) -> Replay:
        (replay,) = await replay_jobs(self.app(function), self.site.client)
        return replay


async def check(address: str) -> None:
    if address == "bad":
        raise NonRetryable("no such address")


async def start(shop: Shop, order: Any, child: Any) -> Any:
    app = shop.app(order)
    app.task(name="child", max_retries=0)(child)
    await shop.site.start(app, release="1")
    return app


@asynccontextmanager
async def open_shop(**settings: Any) -> AsyncIterator[Shop]:
    with patch.object(Store, "suspend_timeouts", SuspendTimeouts(0.2, 0.05, 0.5)):
        async with local_node(**settings) as url, AsyncExitStack() as stack:
            shop = Shop(Site(url, stack))
            try:
                yield shop
            finally:
                await shop.stop()
