"""A cell that has a standby region: splits, switchovers and failovers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest

from cluster.cells import split_coordinator
from cluster.consensus.members.regions_and_generations import NO_LAYOUT, RegionLayout
from cluster.consensus.regions import lease
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.splits.views import is_founding_cell, splits
from cluster.node import Node
from quorate import Client
from quorate.cli import main
from quorate.errors import NotFound, error_from_problem
from quorate.testing import free_port
from quorate.wire.frames import SUBPROTOCOL
from tests.cells.cell_rig import ADMIN, Cells, until

pytestmark = pytest.mark.usefixtures("forked")

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

SPLIT = "/v1/cells/home/split"


@pytest.fixture
async def cells(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cells]:
    """The node `home` in the region eu with the tenant red, and the node `standby` in us."""
    monkeypatch.setattr(lease, "SILENCE_MIN_S", 0.2)
    async with AsyncExitStack() as stack:
        cells = Cells(tmp_path, stack, has_tls=False)
        home = await cells.cluster("home", region="eu")
        await cells.key(tenant="red")
        standby = await join(cells, "standby", "us")
        await home.raft.add_member(standby.raft.node_id, 30_000, is_learner=True)
        await until(lambda: layout_of(standby).successor == "us")
        yield cells


def layout_of(node: Node) -> RegionLayout:
    return node.raft.consensus.members().layout or NO_LAYOUT


async def join(cells: Cells, name: str, region: str) -> Node:
    peers = (cells.nodes["home"].raft.node_id,)
    settings = cells.settings(name, join=True, peers=peers, region=region)
    node = cells.nodes[name] = await cells.start(settings)
    return node


async def split(cells: Cells, *members: str) -> None:
    await cells.must("home", "PUT", SPLIT, {"into": "c2", "tenants": ["red"], "members": members})


async def test_the_new_nodes_do_not_count_as_members_of_their_region(cells: Cells) -> None:
    standby, new = cells.nodes["standby"], await join(cells, "c2", "us")
    before, consensus = layout_of(standby).regions, new.raft.consensus
    await split(cells, new.raft.node_id, f"127.0.0.1:{free_port()}")
    await until(lambda: consensus.members().has_bound(new.raft.node_id, consensus.folder_id))

    async def starts_switchover() -> bool:
        answer = await cells.call("home", "POST", "/v1/cluster/switchover", {"to": "us"})
        return answer.status == 200

    await until(starts_switchover)
    await until(lambda: layout_of(standby).successor == "eu")
    assert standby.raft.consensus.members().voters == (standby.raft.node_id,)
    assert layout_of(standby).regions == before, "the lease and a failover count these members"


async def test_the_handover_waits_until_the_standby_knows_the_new_cell(cells: Cells) -> None:
    home, standby = cells.nodes["home"], cells.nodes["standby"]
    await standby.stop()
    await split(cells, (await join(cells, "c2", "eu")).raft.node_id)

    async def waits_for_standby() -> bool:
        view = await cells.must("home", "GET", SPLIT)
        assert view["stage"] == "copying"
        return standby.raft.node_id in (view["waits_for"] or "")

    await until(waits_for_standby)
    await cells.start(standby.settings)
    await until(lambda: splits(home.raft.state).current is None)
    assert directory.cell_of(home.raft.state, "red") == "c2"


async def test_a_new_node_founds_its_cell_after_a_failover_of_the_old_cell(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    standby, new = cells.nodes["standby"], await join(cells, "c2", "eu")
    job = await cells.must("home", "POST", "/v1/jobs", {"name": "send", "queue": "red.mail"})
    with monkeypatch.context() as patched:
        patched.setattr(split_coordinator, "write_new_cell", AsyncMock(side_effect=OSError))
        await split(cells, new.raft.node_id)
        await until(lambda: new.failure and is_founding_cell(standby.raft.state))
    await cells.nodes["home"].stop()
    answer = await cells.must("standby", "POST", "/v1/cluster/failover", {"to": "us"})

    new = await cells.start(new.settings)
    await until(lambda: new.failure or splits(standby.raft.state).current is None)
    assert not new.failure
    assert (await cells.must("c2", "GET", f"/v1/jobs/{job['job_id']}"))["status"] == "pending"
    assert standby.raft.consensus.members().ids == (standby.raft.node_id,)
    assert answer["awaits_cells"]


@pytest.mark.real
async def test_lost_jobs_are_not_computed_from_the_failover_of_another_cell(
    cells: Cells, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    home, other = cells.nodes["home"], await cells.add("c2")
    await other.stop()
    await home.stop()
    await cells.must("standby", "POST", "/v1/cluster/failover", {"to": "us"})
    monkeypatch.setenv("QUORATE_KEY", ADMIN)
    for nodes, complaint in (([other], "--cell"), ([home, other], "different clusters")):
        folders = [f"--data={node.settings.data}" for node in nodes]
        words = ["cluster", "lost", *folders, "--nodes", cells.url("standby")]
        assert await asyncio.to_thread(main, words) == 1
        assert complaint in capfd.readouterr().err


async def test_a_cell_without_a_split_is_not_taken_for_an_older_release(cells: Cells) -> None:
    for method in ("GET", "DELETE"):
        answer = await cells.call("home", method, SPLIT)
        error = error_from_problem(answer.status, answer.json)
        assert isinstance(error, NotFound) and "older release" not in str(error)


@pytest.mark.parametrize("region", ["eu", "us", ""])
async def test_a_failover_does_not_mistake_the_new_cell_for_the_old_one(
    cells: Cells, monkeypatch: pytest.MonkeyPatch, region: str
) -> None:
    standby, new = cells.nodes["standby"], await join(cells, "c2", region)
    waiting = AsyncMock(
        side_effect=split_coordinator.SplitBlockedError("held in the stage founding")
    )
    monkeypatch.setattr(split_coordinator.SplitCoordinator, "_await_founding", waiting)
    await split(cells, new.raft.node_id)
    await until(lambda: new.raft.is_leader and is_founding_cell(standby.raft.state))
    await cells.nodes["home"].stop()
    async with Client(cells.url("standby"), key=ADMIN) as client:
        assert (await client.fail_over("us"))["failover"]["voters"] == [standby.raft.node_id]


async def test_a_worker_may_retry_if_the_cell_becomes_unconfirmed_while_it_connects(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cells.add("c2")
    url, headers = f"{cells.url('home')}/v1/workers/stream", {"Authorization": f"Bearer {ADMIN}"}
    async with cells.session.ws_connect(url, headers=headers, protocols=[SUBPROTOCOL]) as worker:
        monkeypatch.setattr(directory, "is_confirmed", lambda state: False)
        offer = {
            "speaks": ["all_reports"],
            "name": "w",
            "slots": 1,
            "queues": ["mail"],
            "tasks": ["send"],
        }
        await worker.send_bytes(msgspec.msgpack.encode(["register", offer]))
        assert msgspec.msgpack.decode(await worker.receive_bytes())[:2] == ["error", "try_again"]


async def test_a_node_of_a_split_cannot_be_promoted_in_the_old_cell(cells: Cells) -> None:
    home, new = cells.nodes["home"].raft, (await join(cells, "c2", "eu")).raft
    await split(cells, new.node_id, f"127.0.0.1:{free_port()}")
    await until(lambda: new.consensus.members().has_bound(new.node_id, new.consensus.folder_id))
    answer = await cells.call("home", "POST", "/v1/cluster/members", {"id": new.node_id})
    assert "split" in answer.json["detail"]
    assert home.consensus.members().find(new.node_id).standing == "learner"
