"""Workers declare the options of their tasks, so that jobs submitted by name get them."""

import asyncio
from typing import Any

import pytest

from quorate import Client, Context, EndedJob, Scheduler, Worker
from quorate.cli import main
from quorate.clients.resources.queues import TaskNames
from quorate.testing import local_node
from quorate.wire.parsing.job_fields import TaskOptions
from quorate.worker.task_declarations import TaskDeclarer, declarable_options


def release_with(**options: Any) -> Scheduler:
    app = Scheduler(name="shop")

    @app.every("1h")
    @app.task(**options)
    async def charge(ctx: Context) -> list[Any]:
        return [ctx.queue, ctx.max_retries]

    return app


async def test_options_apply_between_releases_and_follow_the_newest(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    async with local_node() as url, Client(url) as client, asyncio.timeout(60):
        async with Worker(release_with(queue="pay", max_retries=20), nodes=url) as worker:
            await worker.registered.wait()
            assert await (await client.submit("charge")).result() == ["pay", 20]
        during_deploy = await client.submit("charge")
        assert await asyncio.to_thread(main, ["tasks", "list", "--nodes", url]) == 0
        assert "max_retries=20" in capsys.readouterr().out
        async with Worker(release_with(queue="pay"), nodes=url) as worker:
            await worker.registered.wait()
            assert await during_deploy.result() == ["pay", 20]
            assert await (await client.submit("charge")).result() == ["pay", 3]
            while [view.max_retries async for view in client.schedules.iterate()] != [3]:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        assert await asyncio.to_thread(main, ["tasks", "forget", "charge", "--nodes", url]) == 0
        assert [task.declared for task in await client.task_names.list()] == [[]]


async def test_a_durable_function_that_calls_by_name_gets_the_options() -> None:
    app = release_with(queue="pay", max_retries=20)

    @app.task()
    async def order(ctx: Context) -> Any:
        return await ctx.call("pay", "charge")

    async with local_node() as url, Client(url) as client, Worker(app, nodes=url) as worker:
        await worker.registered.wait()
        assert await (await client.submit("order")).result(timeout=60) == ["pay", 20]


def test_functions_and_releases_are_not_declared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_RELEASE", "4f2c")
    app = Scheduler(name="shop")

    @app.task(release="same", priority="high")
    def alert(job: EndedJob) -> None: ...

    @app.task(release="same", keys={"api": "a", "customer": lambda who: who}, on_failure=alert)
    def charge(who: str) -> None: ...

    options = declarable_options(charge)
    assert (options.keys, options.requires) == ({"api": "a"}, None)
    assert options.on_failure is not None
    assert (options.on_failure.priority, options.on_failure.requires) == ("high", None)


async def test_a_worker_declares_its_tasks_and_fills_gaps_after_a_restore(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    declare, calls = TaskNames.declare, asyncio.Queue[bool]()

    async def recording(self: TaskNames, tasks: Any, **more: Any) -> Any:
        answer = await declare(self, tasks, **more)
        calls.put_nowait(more["replace"])
        return answer

    monkeypatch.setattr(TaskNames, "declare", recording)
    async with local_node() as url, Client(url) as client, asyncio.timeout(60):
        tasks = release_with(max_retries=20).tasks
        declarer = TaskDeclarer(tasks, ["default"], None, lambda: Client(url))
        running = asyncio.create_task(declarer.run())
        declarer.registered("w1")
        assert await calls.get() is True
        await client.task_names.forget("charge")
        declarer.registered("w2")
        assert await calls.get() is False
        (declared,) = (await client.task_names.get("charge")).declared
        assert TaskOptions(**declared.options) == TaskOptions(max_retries=20)
        running.cancel()
        await asyncio.wait([running])
