"""A node on which tests start and stop the releases of applications."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest
from msgspec.structs import replace

from quorate import Scheduler, Worker
from quorate.testing import local_node
from quorate.wire.applications import DECLARED


class UnversionedWorker(Worker):
    """Announces no version, like the 0.7.0 worker of an application without a name."""

    def _prepare_announcement(self, app: Scheduler) -> None:
        pass


class Site:
    """A node, and the releases that run on it. `ran` lists what their tasks have done."""

    def __init__(self, url: str, stack: AsyncExitStack) -> None:
        self.url, self._stack = url, stack
        self.client = self.app("caller").client
        self.ran: list[Any] = []
        self.workers: list[Worker] = []

    def app(self, name: str = "shop", key: str | None = None) -> Scheduler:
        app = Scheduler(self.url, name=name, key=key)
        # A module keeps its workflows alive. Those of a test must not depend on the collector.
        app._flows = {}
        self._stack.push_async_callback(app.close)
        return app

    def task(self, app: Scheduler, name: str, mark: str, **options: Any) -> Any:
        async def run(value: Any = None) -> None:
            self.ran.append(mark if value is None else (mark, value))

        return app.task(name, **options)(run)

    def with_tasks(self, *names: str) -> Scheduler:
        app = self.app()
        for name in names:
            self.task(app, name, name)
        return app

    def ticking(
        self, mark: str, name: str = "shop", payload: Any = None, **options: Any
    ) -> Scheduler:
        """Returns a release with the task `cleanup`, which runs every two seconds."""
        app = self.app(name, options.pop("key", None))
        task = self.task(app, options.pop("task", "cleanup"), mark, **options)
        app.every("2s", id="cleanup", **({} if payload is None else {"payload": payload}))(task)
        return app

    async def store_without_owner(self, app: Scheduler) -> None:
        """Stores the declarations one by one, as 0.7.0 does for an application without a name."""
        source = f"{DECLARED}tasks:app"
        for spec in app.schedules:
            await app.client.schedules.ensure(
                replace(spec, options={**spec.options, "tags": [source]})
            )
        for declared in app.reactions:
            rule = declared.rule()
            await app.client.rules.set(declared.name, rule.event, rule.job, rule.when)
        for name, template in app.templates.items():
            await app.client.templates.bring(name, template.content, source)

    async def start(self, app: Scheduler, kind: type[Worker] = Worker, **options: Any) -> Worker:
        worker = await kind(app, **options).__aenter__()
        self.workers.append(worker)
        registered = asyncio.ensure_future(worker.registered.wait())
        assert worker._task is not None
        await asyncio.wait([registered, worker._task], return_when=asyncio.FIRST_COMPLETED)
        registered.cancel()
        if worker._task.done():
            await self.stop(worker)
        await asyncio.sleep(0.05)
        return worker

    async def stop(self, worker: Worker) -> None:
        self.workers.remove(worker)
        await worker.__aexit__()

    async def release(self) -> str | None:
        app = await self.client.apps.get("shop")
        return next(each.release for each in app.versions if each.id == app.current)

    async def until_all_jobs_end(self) -> None:
        async with asyncio.timeout(100):
            while True:
                await asyncio.sleep(1)
                if not any(
                    each.scheduled + each.ready + each.retrying + each.running + each.sleeping
                    for each in await self.client.queues.list()
                ):
                    return

    async def during(self, seconds: float) -> Counter[Any]:
        self.ran.clear()
        await asyncio.sleep(seconds)
        return Counter(self.ran)


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with local_node(deploy_wait_seconds=2) as url, AsyncExitStack() as stack:
        found = Site(url, stack)
        yield found
        for worker in [*found.workers]:
            await found.stop(worker)
