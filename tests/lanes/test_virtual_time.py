"""Tests what an async test gets by default."""

import asyncio
import threading
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from quorate import Scheduler, Worker
from quorate.testing import local_node, simulated

DAY_S = 86_400


def clocks() -> list[float]:
    loop = asyncio.get_running_loop()
    return [loop.time(), time.monotonic(), time.time(), datetime.now(UTC).timestamp()]


async def test_all_clocks_jump_together() -> None:
    before = clocks()
    await asyncio.sleep(DAY_S)
    await asyncio.to_thread(time.sleep, DAY_S)
    assert clocks() == pytest.approx([each + 2 * DAY_S for each in before], abs=0.01, rel=0)


async def test_a_real_node_runs_a_job_without_threads_of_its_own(tmp_path: Path) -> None:
    earlier_threads = set(threading.enumerate())
    async with local_node(tmp_path) as url:
        app = Scheduler(url, name="shop")

        @app.task()
        def double(number: int) -> int:
            time.sleep(5)
            return 2 * number

        async with Worker(app):
            assert await (await double.submit(21)).result() == 42
        await app.close()
        names = [each.name for each in set(threading.enumerate()) - earlier_threads]
    assert [name for name in names if not name.startswith("quorate-job")] == []


async def test_virtual_time_continues_after_a_simulation() -> None:
    before = clocks()
    async with simulated(Scheduler(name="shop"), nodes=1, workers=1):
        await asyncio.sleep(10 * DAY_S)
    await asyncio.sleep(DAY_S)
    assert clocks() == pytest.approx([each + DAY_S for each in before], abs=0.01, rel=0)
