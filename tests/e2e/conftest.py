"""A cluster of real processes per test, and a client that follows its leader.

A test must pass if any process stalls for two seconds at any point. The section "Tests with real
processes" of docs/understand/contribute.md lists the rules.
"""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest

from chaos.live.processes import ROOT, LocalCluster, NodeChild
from quorate import Client

# A stalled leader stays in office for five seconds. A killed leader is replaced at once, because
# its connections close.
FLAGS = ["--worker-reconnect-grace-seconds", "0.5"]
FLAGS += ["--election-min-ms", "5000", "--election-max-ms", "6000"]
# For tests that wait until a silent leader is replaced. They must expect other elections, too.
QUICK_FAILOVER = [*FLAGS, "--election-min-ms", "700", "--election-max-ms", "1000"]
# For tests that wait until a silent worker is lost. A worker may stall for two seconds.
SHORT_TTL = [*FLAGS, "--worker-ttl-seconds", "4"]
REPORTED_LINES = 5  # of each process's log
TASKS = "tests.e2e.tasks:app"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the processes' last warnings and elections to a failure, because CI keeps no files."""
    report = yield
    folder = getattr(item, "funcargs", {}).get("tmp_path")
    if report.failed and folder is not None:
        for log in sorted(folder.rglob("*.log")):
            lines = log.read_text(errors="replace").splitlines()
            notable = [line[:300] for line in lines if " INFO " not in line or "leading" in line]
            if notable:
                name = str(log.relative_to(folder))
                report.sections.append((name, "\n".join(notable[-REPORTED_LINES:])))
    return report


@pytest.fixture(autouse=True, scope="module")
def quick_processes(forked: None) -> Iterator[None]:
    """All tests of this folder start their nodes and workers as forks. They also poll less often
    than the benchmarks, which measure how long they wait."""
    with patch.object(LocalCluster, "poll_s", 0.05):
        yield


@pytest.fixture
def flags() -> list[str]:
    """The flags of every node. A module or a test may override this fixture."""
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
    """Submits jobs continuously, and yields the growing list of acknowledged job ids."""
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
    """Unblocks this part of the work, and returns when half of its `steps` have begun. The other
    half is then still to come at the next fault, however fast the machine is."""
    (folder / f"part-{part}").touch()
    executions, goal = folder / "executions", part * steps + steps // 2

    async def has_begun() -> bool:
        return executions.exists() and len(executions.read_text().splitlines()) >= goal

    await cluster.until(has_begun, f"{goal} steps")


async def make_leader(cluster: LocalCluster, node: NodeChild) -> None:
    """Transfers leadership until this node leads. A transfer fails if its target stalls."""

    async def leads() -> bool:
        if (await cluster.get("/v1/cluster", node))["is_leader"]:
            return True
        await cluster.request("POST", "/v1/cluster/transfer", node, json={"to": node.raft})
        return False

    await cluster.until(leads, f"{node.name} to lead")


async def output_of(*command: str) -> str:
    """Runs a program that must succeed, and returns its standard output."""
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
    """Repeats a request until the status is not 503, which means that nothing was applied. A leader
    responds with 503 for a moment after it has stalled."""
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
