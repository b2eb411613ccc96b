"""What a function of unknown meaning starts or requests stops too where release 0.3.0 differs.

The old application is strict, so that it saves no meaning, like one of release 0.3.0.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
from shop_of_0_3 import Approved, Declined, decide

from quorate import Context, Scheduler, SyncContext, ValidationError, Worker
from quorate.testing import local_node
from quorate.wire.compatibility import BEHAVE_AS

pytestmark = [pytest.mark.counts_work, pytest.mark.slow]


def action(verdict: object) -> str:
    return "apologise" if isinstance(verdict, Declined) else "ship"


class Orders:
    """Each entry of `starts` waits for the event "go", and then depends on the release."""

    def __init__(self, url: str, *, strict: bool = False) -> None:
        self.app = Scheduler(url, strict=strict)
        self.effects = list[str]()
        self.starts: dict[str, Callable[[], Awaitable[Any]]] = {}
        self._add_children()
        self._add_submissions()
        self._add_requests()

    def _add_children(self) -> None:
        app = self.app
        flow = app.workflow("flow")

        async def fulfil(ctx: Context) -> None:
            await ctx.run("act", self.effects.append, action(await ctx.run("decide", decide)))

        child = app.task(name="child", max_retries=0)(fulfil)

        @app.task(name="middle")
        async def middle(ctx: Context) -> None:
            await ctx.call("child", child)

        @app.task(name="call")
        async def call(ctx: Context) -> None:
            await ctx.event("go", timeout="1d")
            await ctx.call("middle", middle)

        @flow.task(after=flow.wait("gate", event="go"), max_retries=0)
        async def later(ctx: Context) -> None:
            await fulfil(ctx)

        self.starts |= {"call": call.submit, "workflow": flow.submit}

    def _add_step(self, step: Callable[[], Any]) -> None:
        @self.app.task(name=step.__name__, max_retries=0)
        async def function(ctx: Context) -> None:
            await ctx.event("go", timeout="1d")
            await ctx.run("act", self.effects.append, await ctx.run("step", step))

        self.starts[step.__name__] = function.submit

    def _add_submissions(self) -> None:
        @self.app.task(name="judge")
        async def judge() -> Approved | Declined:
            self.effects.append("judge")
            return decide()

        @self._add_step
        async def result() -> str:
            return action(await (await judge.submit()).result())

        @self._add_step
        async def swallowed() -> str:
            with suppress(BaseException):
                return await result_of_many()
            return "ship"

        async def result_of_many() -> str:
            (handle,) = await judge.submit_many([{}])
            return action(await handle.result())

        @self._add_step
        def in_thread() -> str:
            with suppress(BaseException):
                return action(judge.submit_sync().result())
            return "ship"

        @self.app.task(name="plain", max_retries=0)
        def plain(ctx: SyncContext) -> None:
            ctx.event("go", timeout="1d")
            ctx.run("act", self.effects.append, ctx.run("step", swallowing))

        def swallowing() -> str:
            with suppress(BaseException):
                return action(judge.submit_sync().result())
            return "ship"

        self.starts["plain"] = plain.submit

    def _add_requests(self) -> None:
        @self._add_step
        async def shared_lock() -> str:
            lock = self.app.lock("stock")

            async def enter() -> None:
                async with lock:
                    self.effects.append("inner")

            async with lock:
                task = asyncio.create_task(enter())
                await asyncio.sleep(0.1)
            await task
            return "done"

        @self.app.task(name="count")
        async def count(number: int) -> None:
            self.effects.append("count")

        @self._add_step
        async def one_key() -> str:
            with suppress(ValidationError):
                await count.submit_many([1, 2], key="same")
                return "submitted"
            return "refused"

    async def is_waiting(self, job_id: str) -> bool:
        return "go" in [step.name for step in await self.app.client.jobs.steps(job_id)]

    async def stopped(self) -> list[str]:
        """Runs a worker until a job has stopped or all have ended. Returns the stopped jobs."""
        async with Worker(self.app, slots=10):
            while True:
                jobs = [job async for job in self.app.client.jobs.iterate()]
                ids = [job.id for job in jobs if job.error_type == "ReplayDiverged"]
                if ids or (self.effects and all(job.finished_at for job in jobs)):
                    return ids
                await asyncio.sleep(0.05)

    async def finish(self, job_id: str) -> str:
        await self.app.client.jobs.retry(job_id)
        async with Worker(self.app, slots=10):
            return (await self.app.client.jobs.get(job_id, wait=50)).status


UNDER_0_3 = {
    "call": ["apologise"],
    "workflow": ["apologise"],
    "result": ["judge", "apologise"],
    "swallowed": ["judge", "apologise"],
    "in_thread": ["judge", "apologise"],
    "plain": ["judge", "apologise"],
    "shared_lock": ["inner", "done"],
    "one_key": ["refused"],
}
BLOCKING = ("in_thread", "plain")  # The blocking client needs real sockets.
CASES = [
    pytest.param(name, marks=[pytest.mark.real] if name in BLOCKING else []) for name in UNDER_0_3
]


@pytest.mark.parametrize("name", CASES)
async def test_work_stops_before_an_effect_and_resumes_with_the_variable(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with local_node(feature_level_max=13) as url:
        old = Orders(url, strict=True)
        started = await old.starts[name]()
        async with Worker(old.app):
            while name != "workflow" and not await old.is_waiting(started.id):
                await old.app.client.jobs.get(started.id, wait=0.05)
        await old.app.client.events.send("go")

        new = Orders(url)
        stopped = await new.stopped()
        assert new.effects == []
        (job_id,) = stopped
        job = await new.app.client.jobs.get(job_id)
        assert f"{BEHAVE_AS}=0.3.0" in job.error_message
        assert job.finished_at is None

        monkeypatch.setenv(BEHAVE_AS, "0.3.0")
        restarted = Orders(url)
        assert await restarted.finish(job_id) == "completed"
        assert restarted.effects == UNDER_0_3[name]
        await asyncio.gather(old.app.close(), new.app.close(), restarted.app.close())


@pytest.mark.parametrize(("name", "effects"), [("call", ["ship"]), ("result", ["judge", "ship"])])
async def test_a_new_function_passes_its_meaning_on(name: str, effects: list[str]) -> None:
    async with local_node(feature_level_max=13) as url:
        orders = Orders(url)
        await orders.starts[name]()
        await orders.app.client.events.send("go")
        assert await orders.stopped() == []
        assert orders.effects == effects
        await orders.app.close()
