"""A program that starts a worker goes on once the cluster has its rules and schedules."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from quorate import Scheduler, Worker, WorkerRefused, embedded
from quorate.application.lifecycle_hooks import HookFailed
from quorate.clients.resources.apps import Apps
from quorate.errors import QuorateError
from quorate.testing import local_node
from quorate.worker import embedding


def shop(url: str | None = None) -> tuple[Scheduler, asyncio.Queue[int]]:
    app = Scheduler(url, name="shop")
    welcomed = asyncio.Queue[int]()

    @app.on("user:created")
    @app.task
    async def welcome(body: dict[str, int]) -> None:
        welcomed.put_nowait(body["user"])

    @app.cron("0 0 * * *")
    @app.task(name="report")
    async def report() -> None: ...

    return app, welcomed


async def require_definitions(app: Scheduler, welcomed: asyncio.Queue[int]) -> None:
    await app.client.events.send("user:created", {"user": 7})
    await app.client.schedules.get("report")
    assert await asyncio.wait_for(welcomed.get(), 60) == 7


@pytest.mark.parametrize("hook_seconds", [0, 20])
async def test_the_block_begins_with_the_definitions_stored(hook_seconds: int) -> None:
    async with local_node() as url:
        app, welcomed = shop(url)

        @app.hooks.worker_start
        async def load_model() -> None:
            await asyncio.sleep(hook_seconds)

        async with Worker(app):
            await require_definitions(app, welcomed)
        await app.close()


@pytest.mark.real
async def test_an_embedded_worker_is_awaited_through_its_start_hooks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(embedding, "WORKER_WAIT_SECONDS", 0)
    app, welcomed = shop()

    @app.hooks.worker_start
    async def load_model() -> None:
        await asyncio.sleep(0.5)

    async with embedded(app, data=tmp_path):
        await require_definitions(app, welcomed)


async def test_a_start_hook_may_wait_for_the_block() -> None:
    async with local_node() as url:
        app, _ = shop(url)
        is_serving = asyncio.Event()

        @app.hooks.worker_start
        async def call_own_service() -> None:
            await is_serving.wait()

        async with asyncio.timeout(60), Worker(app) as worker:
            is_serving.set()
            await worker.registered.wait()
        await app.close()


async def test_the_block_begins_at_once_while_the_cluster_is_down() -> None:
    async with local_node() as url:
        app, _ = shop(url)
    loop = asyncio.get_running_loop()
    began = loop.time()
    async with Worker(app) as worker:
        assert loop.time() - began < 1  # in virtual time
        assert not worker.registered.is_set()
    await app.close()


async def test_the_block_begins_although_the_cluster_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def silence(*arguments: Any) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(Apps, "_announce", silence)
    async with local_node() as url:
        app, _ = shop(url)
        async with asyncio.timeout(60), Worker(app) as worker:
            assert not worker.registered.is_set()
        await app.close()


async def test_a_refusal_is_raised_at_the_end_of_the_block(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*arguments: Any) -> None:
        raise QuorateError("no", status=409)

    monkeypatch.setattr(Apps, "_announce", refuse)
    entered = []
    async with local_node() as url:
        app, _ = shop(url)
        with pytest.raises(WorkerRefused):
            async with Worker(app) as worker:
                entered.append(worker)
        await app.close()
    assert entered


async def test_a_failed_start_hook_ends_the_wait() -> None:
    async with local_node() as url:
        app, _ = shop(url)

        @app.hooks.worker_start
        async def load_model() -> None:
            raise OSError("no model")

        with pytest.raises(HookFailed):
            async with asyncio.timeout(60), Worker(app):
                pass
        await app.close()


async def test_a_cancelled_entry_leaves_no_worker() -> None:
    async with local_node() as url:
        app, _ = shop(url)

        @app.hooks.worker_start
        async def load_model() -> None:
            await asyncio.sleep(20)

        worker = Worker(app)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1), worker:
                pass
        await asyncio.sleep(60)
        assert not worker.registered.is_set()
        await app.close()
