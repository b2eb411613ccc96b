"""Runs that meet the code of another version of their workflow."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

from quorate import Scheduler, Worker
from quorate.application.workflow_functions import Flow
from quorate.clients.resources.workflows import Run
from quorate.testing import local_node


def release(url: str, change: str) -> tuple[Scheduler, Flow]:
    """extract -> a wait for the event `go` -> load"""
    app = Scheduler(url, name="shop")
    flow = app.workflow("sales")

    @flow.task()
    async def extract() -> list[int]:
        return [1, 1, 2]

    gate = flow.wait("gate", event="go", after=extract, consume=True)
    if change == "dedupe":

        @flow.task(after=gate)
        async def dedupe(extract: list[int]) -> list[int]:
            return sorted({*extract})

        async def load(dedupe: Any) -> Any:
            return dedupe

        flow.task()(load)
    else:

        async def unchanged(extract: list[int]) -> list[int]:
            return extract

        unchanged.__name__ = "load_orders" if change == "rename" else "load"
        flow.task(after=gate)(unchanged)
    return app, flow


@asynccontextmanager
async def releases(*changes: str) -> AsyncIterator[list[tuple[Scheduler, Flow]]]:
    async with local_node(deploy_wait_seconds=1) as url, AsyncExitStack() as stack:
        found = [release(url, change) for change in changes]
        for app, _ in found:
            stack.push_async_callback(app.close)
        yield found


async def until_step(run: Run, step: str, reason: str) -> None:
    async with asyncio.timeout(60):
        while (await run.view()).step(step).reason != reason:
            await run._workflows.get(run.id, wait=0.02)


@pytest.mark.parametrize(
    ("change", "protocol", "difference", "rows"),
    [
        ("dedupe", "stream", "follows gate in the run, and dedupe in the code", [1, 2]),
        ("dedupe", "poll", "dedupe in the code", [1, 2]),
        ("rename", "stream", "the code has no step load", [1, 1, 2]),
    ],
)
async def test_a_step_fails_with_the_difference_and_is_rerun_with_the_current_graph(
    change: str, protocol: Any, difference: str, rows: list[int]
) -> None:
    async with releases("", change) as ((old, before), (new, after)):
        old.cron("0 2 1 1 *")(before)
        new.cron("0 2 1 1 *")(after)
        await old.sync_schedules()
        async with Worker(old):
            await old.client.schedules.trigger("sales")
            run = Run(new.client.workflows, (await old.client.workflows.list()).items[0].id)
            await until_step(run, "gate", "waits for event go")
        async with Worker(new, protocol=protocol):
            await new.client.events.send("go")
            view = await run.wait(60)
            assert (view.status, view.graph_version) == ("failed", before.version)
            assert difference in str(view.reason)
            (cleared,) = (await run.rerun(only_failed=True, graph="current")).runs
            assert cleared.steps == [*after.steps][2:]
            assert await run.result(60) == rows
            assert (await run.view()).graph_version == after.version


async def test_during_a_rolling_deploy_each_step_gets_a_worker_that_fits() -> None:
    async with releases("", "dedupe") as ((old, before), (new, after)), Worker(old), Worker(new):
        for flow, rows in [(before, [1, 1, 2]), (after, [1, 2])] * 4:
            run = await flow.submit()
            await new.client.events.send("go")
            assert await run.result(60) == rows
