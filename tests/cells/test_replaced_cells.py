"""An address is no identity: cells that are emptied, restored elsewhere or failed over."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from cluster.consensus.regions import lease
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.cells import tables as cells_tables
from cluster.node import Node
from quorate.testing import free_port
from tests.cells.cell_rig import Cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

JOB = {"name": "send"}
NOT_READY = (503, "not_ready")


@pytest.fixture
async def cells(tmp_path: Path) -> AsyncIterator[Cells]:
    async with AsyncExitStack() as stack:
        cells = Cells(tmp_path, stack, has_tls=False)
        await cells.cluster("home", region="eu")
        await cells.add("c2", region="eu")
        yield cells


async def until_served(cells: Cells, via: str, key: str) -> None:
    async def is_served() -> bool:
        return (await cells.call(via, "POST", "/v1/jobs", JOB, key)).status == 201

    await until(is_served)


async def assert_replaced(cells: Cells, node: Node, key: str) -> None:
    url = node.raft.own_url
    answer = await cells.call(url, "POST", "/v1/jobs", JOB, key)
    assert answer.refusal == NOT_READY and "has replaced" in answer.json["detail"]
    assert not node.leader_duties.is_running
    assert (await cells.must(url, "GET", "/v1/cluster"))["leader"] is None
    for path in ("/readyz", "/v1/cluster/members"):
        assert (await cells.call(url, "GET", path, key=key)).refusal == NOT_READY
    assert (await cells.call(url, "POST", "/v1/cells/confirm")).status == 409


@pytest.mark.parametrize(("cell", "via"), [("c2", "home"), ("home", "c2")])
async def test_an_emptied_cell_takes_no_forwarded_request(
    cells: Cells, cell: str, via: str
) -> None:
    red, old = await cells.tenant("red", cell), cells.nodes[cell]
    await old.stop()
    emptied = await cells.cluster("emptied", http=old.settings.http, access_key_file=None)
    for method, body in (("GET", None), ("POST", JOB)):
        assert (await cells.call(via, method, "/v1/jobs", body, red)).refusal == NOT_READY
    assert not emptied.raft.state.totals.submitted and emptied.parts.cells is None
    if cell == "c2":
        await cells.must("home", "PUT", "/v1/cells/c2", {"nodes": [cells.url("emptied")]})
        await until_served(cells, "home", red)


@pytest.mark.real
@pytest.mark.parametrize(("cell", "other"), [("c2", "home"), ("home", "c2")])
async def test_a_cell_that_was_restored_elsewhere_does_not_serve_when_it_returns(
    cells: Cells, cell: str, other: str, no_pauses: object
) -> None:
    red, old = await cells.tenant("red", cell), cells.nodes[cell]
    await cells.restore(cell, await cells.backup(cell), http=f"127.0.0.1:{free_port()}")
    await cells.must("home", "PUT", "/v1/cells/c2", {"nodes": [cells.url("c2")]})
    await until_served(cells, other, red)
    old = await cells.start(old.settings)
    await until(lambda: old.raft.is_leader)
    await assert_replaced(cells, old, red)
    await cells.must(other, "POST", "/v1/jobs", JOB, red)
    if cell == "c2":
        assert f"still runs at {old.raft.own_url}" in str(
            await cells.must("home", "GET", "/v1/cells")
        )
    # It remembers without any other cell.
    await asyncio.gather(old.stop(), cells.nodes[other].stop())
    old = await cells.start(old.settings)
    await until(lambda: old.raft.is_leader)
    await assert_replaced(cells, old, red)


@pytest.mark.parametrize(("cell", "other"), [("c2", "home"), ("home", "c2")])
async def test_cells_follow_a_failover_although_the_old_primary_answers(
    cells: Cells, cell: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease, "SILENCE_MIN_S", 0.2)
    red, old = await cells.tenant("red", cell), cells.nodes[cell]
    new = await cells.start(cells.settings("us", join=True, peers=(old.raft.node_id,), region="us"))
    await old.raft.add_member(new.raft.node_id, 30_000, is_learner=True)
    await until(lambda: getattr(new.raft.consensus.members().layout, "successor", "") == "us")
    await until(lambda: len(directory.cells(cells.nodes[other].raft.state).find(cell).urls) == 2)
    for mesh in (old.raft.consensus._mesh, new.raft.consensus._mesh):
        mesh.reason_to_refuse = lambda *_: "the link is cut"
        mesh.revalidate_peers()
    await cells.must(new.raft.own_url, "POST", "/v1/cluster/failover", {"to": "us"})
    await until_served(cells, new.raft.own_url, red)
    await until(lambda: not old.leader_duties.is_running)
    await assert_replaced(cells, old, red)
    await until_served(cells, other, red)
    assert (old.raft.state.totals.submitted, new.raft.state.totals.submitted) == (0, 2)


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_cell_gets_its_data_back_after_an_empty_cluster_took_its_place(
    cells: Cells, no_pauses: object
) -> None:
    async def add(node: Node) -> str:
        view = await cells.must("home", "PUT", "/v1/cells/c2", {"nodes": [node.raft.own_url]})
        await until_served(cells, "home", red)
        return " ".join(view["warnings"])

    red, old = await cells.tenant("red", "c2"), cells.nodes["c2"]
    job = await cells.must("home", "POST", "/v1/jobs", JOB, red)
    backup = await cells.backup("c2")
    await old.stop()
    emptied = await cells.cluster("emptied", http=old.settings.http, access_key_file=None)
    assert "has none of the jobs" in await add(emptied)
    restored = await cells.restore("c2", backup, http=f"127.0.0.1:{free_port()}")
    refused = await cells.call("home", "PUT", "/v1/cells/c2", {"nodes": [cells.url("c2")]})
    assert "stop its nodes" in refused.json["detail"]
    await emptied.stop()
    assert "has none of the jobs" in await add(restored)
    await cells.must("home", "GET", f"/v1/jobs/{job['job_id']}")
    old = await cells.start(old.settings)
    await until(lambda: old.raft.is_leader)
    await add(old)
    await cells.must("home", "GET", f"/v1/jobs/{job['job_id']}")
    later = await cells.add("c3")
    assert later.raft.state.next_job_id >= cells_tables.first_id(
        3
    )  # The empty cluster used range 2.
