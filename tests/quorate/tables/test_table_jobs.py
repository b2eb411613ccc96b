"""Tests that a load in a job resumes in the next attempt, and stops when it is cancelled."""

import asyncio
import threading
import time
from typing import Any

import pytest
from tables_rig import Shop

from quorate import Scheduler, Worker, current
from quorate.tables import Loaded, copy, copy_async
from quorate.testing import local_node


async def test_a_worker_that_ends_hands_its_load_to_the_next_one(shop: Shop) -> None:
    shop.sell(range(1, 31))
    app = Scheduler(name="shop")
    begun = threading.Event()

    def hangs(row: dict[str, Any]) -> dict[str, Any]:
        while row["id"] == 15 and current().attempt == 1:  # until it is interrupted
            begun.set()
            time.sleep(0.001)
        return row

    @app.task()
    def load() -> Loaded:
        return copy(shop.source, shop.target, by="id", batch=10, transform=hangs)

    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app, grace=0):
            job = await load.submit()
            assert await asyncio.to_thread(begun.wait, 30)
        assert shop.loaded() == [*range(1, 11)]
        async with Worker(app):
            done = await job.result("30s")
        view = await job.job()
    await app.close()
    assert shop.loaded() == [*range(1, 31)]
    assert (done.read, view.attempt, view.failures) == (20, 2, 0)


async def test_a_cancelled_call_stops_after_its_batch(shop: Shop) -> None:
    shop.sell(range(1, 31))
    begun, goes_on, ended = threading.Event(), threading.Event(), threading.Event()

    def waits(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        begun.set()
        goes_on.wait(30)
        if rows[0]["id"] > 1:
            ended.set()
        return rows

    call = copy_async(shop.source, shop.target, by="id", batch=10, transform_batch=waits)
    task = asyncio.create_task(call)
    await asyncio.to_thread(begun.wait, 30)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    goes_on.set()
    await asyncio.get_running_loop().shutdown_default_executor()  # Waits for the load's thread.
    assert not ended.is_set()
    assert copy(shop.source, shop.target, by="id").read >= 20
