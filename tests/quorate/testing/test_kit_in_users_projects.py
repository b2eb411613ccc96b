"""The test kit and the embedded node work beside a project's own modules and mocks."""

import asyncio
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, call, patch

import pytest

from chaos.live.processes import ROOT
from quorate import Scheduler
from quorate.testing import eager
from tests.nightly import first
from tests.own_process import in_own_process

PROGRAM = """
import asyncio, aiohttp, cluster
from quorate import Scheduler, testing

app = Scheduler("http://127.0.0.1:1", name="shop")

@app.task(name="double")
async def double(n: int) -> int:
    return 2 * n

async def eager():
    with testing.eager(app):
        assert await (await double.submit(2)).result() == 4
    await local_node()

async def simulated():
    async with testing.simulated(app):
        assert await (await double.submit(2)).result() == 4

async def local_node():
    async with testing.local_node() as url, aiohttp.ClientSession() as session:
        for path in ("/openapi.json", "/v1/cells"):
            assert (await session.get(url + path)).status == 200

asyncio.run({entry}())
import cluster as again
assert again is cluster and cluster.node == "mine"
"""


@pytest.mark.real
@pytest.mark.parametrize("entry", first(1, ["eager", "simulated", "local_node"]))
@pytest.mark.parametrize("own", ["cluster.py", "cluster/__init__.py"])
def test_a_project_may_use_the_name_cluster(tmp_path: Path, own: str, entry: str) -> None:
    (tmp_path / own).parent.mkdir(exist_ok=True)
    (tmp_path / own).write_text("node = 'mine'\n")
    (tmp_path / "program.py").write_text(PROGRAM.format(entry=entry))
    argv = [sys.executable, "program.py"]
    subprocess.run(argv, cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}, check=True)


def test_a_mock_of_asyncio_sleep_sees_only_the_calls_of_the_task() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(name="slow")
    async def slow(seconds: int) -> int:
        await asyncio.sleep(seconds)
        return seconds

    with patch("asyncio.sleep", AsyncMock()) as sleep, eager(app):
        assert slow.submit_sync(3600).result() == 3600
        assert asyncio.sleep is sleep
    assert sleep.await_args_list == [call(3600)]


@pytest.mark.parametrize(
    "target",
    [
        "aiohttp.ClientSession",
        "sqlite3.connect",
        "asyncio.to_thread",
        "asyncio.create_task",
        "time.time",
    ],
)
def test_the_node_does_not_use_up_other_mocks(target: str) -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(name="echo")
    async def echo(n: int) -> int:
        return n

    with patch(target, side_effect=[1, 2, 3]), eager(app):
        assert echo.submit_sync(1).result() == 1


@pytest.mark.real
@in_own_process
def test_a_mock_of_asyncio_sleep_does_not_reach_the_renewal_of_a_lock() -> None:
    """The mock would also count the sleeps of clients that earlier tests have left in threads."""
    app = Scheduler("http://127.0.0.1:1", name="shop")

    @app.task(name="locked")
    async def locked() -> None:
        async with app.lock("door"):
            await asyncio.tasks.sleep(0)

    with patch("asyncio.sleep", side_effect=AssertionError) as sleep, eager(app):
        locked.submit_sync().result()
    sleep.assert_not_called()
