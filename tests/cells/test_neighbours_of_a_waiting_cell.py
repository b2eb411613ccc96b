"""A cell that waits after a restore does not hold up the workers and clients of other cells."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from cluster.api.http.minimal_http import LEADER_HEADER
from cluster.machine.stored.cells.rows import UNCONFIRMED
from cluster.machine.stored.cells.tables import Identities
from cluster.services.base.errors import ProblemError
from quorate import Client, Scheduler, Worker
from quorate.clients.connection import addresses
from tests.cells.cell_rig import ADMIN, Cells, running_cells, until
from tests.nightly import size

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

JOB = {"name": "note"}
OUTAGE_SECONDS = 80  # By then, a client avoids a silent node for more than a minute.


@pytest.fixture
async def cells(tmp_path: Path) -> AsyncIterator[Cells]:
    async with running_cells(tmp_path, "c2", "c3", has_tls=False) as running:
        yield running


async def make_c2_wait(cells: Cells) -> None:
    """Does to c2 what a restore does, which needs real time."""
    node = cells.nodes["c2"]
    table = node.raft.state.tables[Identities]
    table.own = replace(table.own, confirmed_incarnation=UNCONFIRMED)
    node._on_directory()
    await asyncio.sleep(10)
    assert not node.parts.cells.is_ready


async def make_c2_differ(cells: Cells) -> None:
    await cells.must("home", "POST", "/v1/tasks/bill/pause", key=f"{ADMIN}@home")
    await make_c2_wait(cells)


async def restart_others(cells: Cells, outage_s: float = OUTAGE_SECONDS) -> None:
    for name in ("home", "c3"):
        await cells.nodes[name].stop()
    await asyncio.sleep(outage_s)
    for name in ("home", "c3"):
        await cells.nodes[name].start()


async def start_worker(cells: Cells, stack: AsyncExitStack, key: str, **options: Any) -> list[int]:
    """Starts a worker that knows all cells. Returns a list that gets an item for each job."""
    app = Scheduler(name="notes", nodes=",".join(map(cells.url, cells.nodes)), key=key)
    stack.push_async_callback(app.close)
    runs: list[int] = []

    @app.task(name="note")
    async def note() -> None:
        runs.append(1)

    worker = await stack.enter_async_context(Worker(app, **options))
    await worker.registered.wait()
    return runs


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize(("suffix", "cell"), [("@c3", "c3"), ("@home", "home"), ("", "home")])
async def test_a_worker_returns_to_its_cell(
    cells: Cells, protocol: str, suffix: str, cell: str
) -> None:
    async with AsyncExitStack() as stack:
        runs = await start_worker(cells, stack, ADMIN + suffix, protocol=protocol)
        await make_c2_differ(cells)
        await restart_others(cells)
        async with Client(cells.url(cell), key=ADMIN + suffix) as client:
            await client.submit("note")
        await until(lambda: runs)


@pytest.mark.parametrize("suffix", ["@home", ""])
async def test_a_worker_leaves_a_node_that_refuses_it_and_names_itself(
    cells: Cells, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    """A node of release 0.7.0 answers like this while it is unconfirmed."""
    speed = size(10, 1)
    for name in ("AVOID_SECONDS", "TROUBLE_SECONDS"):
        monkeypatch.setattr(addresses, name, getattr(addresses, name) / speed)
    problem = ProblemError("not_ready", "The cell c2 is unconfirmed.")
    async with AsyncExitStack() as stack:
        runs = await start_worker(cells, stack, ADMIN + suffix)
        monkeypatch.setattr(cells.nodes["c2"].parts.cells, "unready", problem.detached)
        await restart_others(cells, OUTAGE_SECONDS / speed)
        await asyncio.sleep(2 * OUTAGE_SECONDS / speed)
        await cells.must("home", "POST", "/v1/jobs", JOB)
        await until(lambda: runs)


async def test_a_waiting_cell_forwards_the_requests_of_other_cells(cells: Cells) -> None:
    red = await cells.tenant("red", "c3")
    await make_c2_differ(cells)
    for key in (ADMIN, f"{ADMIN}@c3", red):
        await cells.must("c2", "POST", "/v1/jobs", JOB, key)
    refused = await cells.call("c2", "POST", "/v1/jobs", JOB, f"{ADMIN}@c2")
    assert refused.refusal == (503, "not_ready")
    assert LEADER_HEADER not in refused.headers
    assert [len(node.raft.state.tables.jobs) for node in cells.nodes.values()] == [1, 0, 2]


async def test_a_cell_with_an_outdated_directory_refuses_and_names_no_leader(cells: Cells) -> None:
    await cells.nodes["home"].stop()
    await make_c2_wait(cells)
    for request in (("GET", "/v1/workers/stream", None), ("POST", "/v1/jobs", JOB)):
        refused = await cells.call("c2", *request, f"{ADMIN}@c3")
        assert refused.refusal == (503, "not_ready")
        assert LEADER_HEADER not in refused.headers


@pytest.mark.real
@pytest.mark.parametrize("cell", ["c2", "home"])
async def test_the_pause_of_alerts_by_a_restore_keeps_no_cell_waiting(
    cells: Cells, cell: str
) -> None:
    channel = {"kind": "webhook", "url": f"{cells.url('c3')}/healthz"}
    await cells.must(cell, "PUT", "/v1/channels/ops", channel, f"{ADMIN}@{cell}")
    node = await cells.restore(cell, await cells.backup(cell))
    runtime = node.parts.cells
    await until(lambda: node.raft.state.first_id_after_restore)
    await until(lambda: runtime.is_ready or runtime.differences_of(cell))
    assert runtime.is_ready, runtime.differences_of(cell)
    assert node.raft.state.tables.controls.paused_tasks == {"quorate.notify"}
