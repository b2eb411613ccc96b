"""A cluster of real processes per test, and a client that follows its leader.

Tests run on machines that stand still for a second now and then. A leader that does is replaced, so
a single request may be refused with 503; the tests ask again, as every client does.
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from chaos.live.processes import ROOT, LocalCluster, NodeChild
from quorate import Client

# A leader that is late is given more time than by default; one that died is noticed as fast.
FLAGS = ["--worker-reconnect-grace-seconds", "0.5"]
FLAGS += ["--election-min-ms", "700", "--election-max-ms", "1000"]
# For tests that need one leader from their begin to their end.
STEADY = [*FLAGS, "--election-min-ms", "2000", "--election-max-ms", "3000"]
TASKS = "tests.e2e.tasks:app"


@pytest.fixture(autouse=True, scope="session")
def quick_processes(forked: None) -> None:
    """All tests of this folder start their nodes and workers as forks."""


@pytest.fixture
def flags() -> list[str]:
    """Of every node; a module or a test may have others."""
    return FLAGS


@pytest.fixture
async def cluster(tmp_path: Path, flags: list[str]) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(tmp_path, flags=flags) as running:
        yield running


@pytest.fixture
async def client(cluster: LocalCluster) -> AsyncIterator[Client]:
    async with Client(cluster.urls) as connected:
        yield connected


@asynccontextmanager
async def submitting(
    client: Client, name: str, pause_s: float = 0.0, **options: Any
) -> AsyncIterator[list[str]]:
    """Jobs are submitted all the time; every one that was acknowledged is in the list."""
    ids: list[str] = []

    async def go_on() -> None:
        while True:
            ids.append((await client.submit(name, f"{len(ids)}", **options)).id)
            await asyncio.sleep(pause_s)

    async with asyncio.TaskGroup() as group:  # A failed submission ends the test at once.
        task = group.create_task(go_on())
        yield ids
        task.cancel()


async def go_into(cluster: LocalCluster, folder: Path, part: int, steps: int) -> None:
    """Opens this part of the work, and returns when half of its `steps` have begun. So the other
    half is yet to come when the next fault does, however fast the machine is."""
    (folder / f"part-{part}").touch()
    executions, goal = folder / "executions", part * steps + steps // 2

    async def has_begun() -> bool:
        return executions.exists() and len(executions.read_text().splitlines()) >= goal

    await cluster.until(has_begun, f"{goal} steps")


async def output_of(*command: str) -> str:
    """What a program prints, which must end well."""
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=PIPE, cwd=ROOT)
    try:
        out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0, err.decode()
    return out.decode()


async def quorate(*argv: str) -> str:
    return await output_of(sys.executable, "-m", "quorate", *argv)


async def insist(
    cluster: LocalCluster, method: str, path: str, node: NodeChild | None = None, **options: Any
) -> tuple[int, Any]:
    """The first answer that is not 503, which always means: not applied."""
    answer: tuple[int, Any] = (503, None)

    async def given() -> bool:
        nonlocal answer
        try:
            answer = await cluster.request(method, path, node, **options)
        except aiohttp.ClientConnectorError:
            return False
        return answer[0] != 503

    await cluster.until(given, f"an answer to {method} {path}")
    return answer
