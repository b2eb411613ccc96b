"""Workers report their CPU and memory use, and keep working with nodes that do not take it."""

import asyncio
import subprocess
import sys
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import pytest

from quorate import Client, Worker
from quorate.cli import main
from quorate.errors import ValidationError
from quorate.executors import cpu_and_memory_metering
from quorate.testing import local_node
from tests.own_process import in_own_process

HUNGRY = """
import sys, time
kept = b"x" * 100_000_000
while time.process_time() < 0.2: pass
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.real
@in_own_process  # The children and the garbage of other tests may go away between two readings.
def test_a_running_grandchild_counts() -> None:
    cpu_s, memory = cpu_and_memory_metering._tree_usage()
    command = ["sh", "-c", '"$0" -S -c "$1"; true', sys.executable, HUNGRY]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        busy_s, full = cpu_and_memory_metering._tree_usage()
    assert memory and full and full - memory > 80_000_000
    assert cpu_and_memory_metering._tree_usage()[0] >= busy_s > cpu_s + 0.15


@pytest.mark.real
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_linux_lists_children_without_a_search_of_all_processes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(psutil.Process, "children")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert child.pid in cpu_and_memory_metering.descendants(psutil.Process())


async def test_cores_are_measured_from_the_first_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    readings = iter([(500.0, 7), (503.0, 9)])
    monkeypatch.setattr(cpu_and_memory_metering, "_tree_usage", lambda: next(readings))
    meter = cpu_and_memory_metering.UsageMeter()
    assert meter.read() is None
    await asyncio.sleep(2)
    assert meter.read() == (pytest.approx(1.5, abs=0.01), 9)
    assert meter.read() is None


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_usage_reaches_the_api_the_metrics_and_the_command_line(
    tmp_path: Path,
    protocol: Any,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(cpu_and_memory_metering.UsageMeter, "read", lambda self: (1.5, 250_000_000))
    async with (
        local_node(tmp_path, worker_ttl_seconds=3) as url,
        Client(url) as client,
        Worker(nodes=url, name="busy", protocol=protocol),
        aiohttp.ClientSession() as session,
    ):
        while not (found := [each for each in await client.workers.list() if each.cpu_cores]):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert (found[0].cpu_cores, found[0].memory_bytes) == (1.5, 250_000_000)
        metrics = await (await session.get(f"{url}/metrics")).text()
        assert f'quorate_worker_cpu_cores{{name="busy",worker="{found[0].id}"}} 1.5' in metrics
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        assert await asyncio.to_thread(main, ["workers", "list", "--nodes", url]) == 0
        assert {"150%", "250MB"} <= set(capsys.readouterr().out.split())
        with pytest.raises(ValidationError, match="cpu_cores"):
            path = f"/v1/workers/{found[0].id}/heartbeat"
            await client.transport.request("POST", path, b'{"cpu_cores": -1}')
