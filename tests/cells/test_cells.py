"""Cells of real nodes: routing, keys, isolation, outages and restores."""

import asyncio
import gzip
import hashlib
import hmac
import json
import re
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from cluster.cells import directory_replication
from cluster.machine import views
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.access.commands import SetSignOn
from cluster.machine.stored.access.rows import SignOn
from cluster.machine.stored.cells.commands import CopyDirectory
from cluster.machine.stored.cells.rows import Placement
from cluster.machine.stored.cells.tables import first_id
from cluster.services.base.errors import REJECTED
from quorate import Client, Scheduler, Worker, outside_tenant
from quorate.cli.command_line import run
from quorate.clients.connection import member_discovery
from quorate.errors import WorkerRefused
from quorate.testing import free_port
from quorate.wire.frames import SUBPROTOCOL
from tests.cells.cell_rig import ADMIN, Cells, running_cells, until
from tests.e2e.drills import passed_drill

pytestmark = pytest.mark.usefixtures("forked")

pytest.importorskip("cryptography", reason="TLS and encryption need the package cryptography")

JOB = {"name": "double", "queue": "mail", "payload": {"n": 21}}
app = Scheduler(name="shop")


@app.task(name="double", queue="mail")
async def double(n: int) -> int:
    return 2 * n


@pytest.fixture(autouse=True)
def patient_home(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, `home` must not give up on a cell that is only slow."""
    monkeypatch.setattr(directory_replication, "COPY_SECONDS", 20.0)


@pytest.fixture
async def cells(tmp_path: Path) -> AsyncIterator[Cells]:
    async with running_cells(tmp_path, "c2") as running:
        yield running


@pytest.fixture
async def plain(tmp_path: Path) -> AsyncIterator[Cells]:
    """Without TLS, for the SDK, which trusts only the certificates of the system."""
    async with running_cells(tmp_path, "c2", has_tls=False) as running:
        yield running


def jobs_in(cells: Cells, cell: str) -> int:
    return views.job_count(cells.nodes[cell].raft.state)


def forwarded(cells: Cells, by: str, to: str) -> int:
    runtime: Any = cells.nodes[by].parts.cells
    return int(runtime._router.forwarded[to])


async def test_any_node_serves_a_tenant_from_its_own_cell_and_hides_it_from_others(
    cells: Cells,
) -> None:
    red, blue = await cells.tenant("red", "c2"), await cells.key(tenant="blue")
    await cells.must("home", "PUT", "/v1/tenants/red/encryption", {})
    ids = {
        (key, via): (await cells.must(via, "POST", "/v1/jobs", JOB, key))["id"]
        for key in (red, blue)
        for via in ("home", "c2")
    }
    assert (jobs_in(cells, "home"), jobs_in(cells, "c2")) == (2, 2)
    for (key, _), job_id in ids.items():
        assert (int(job_id) >= first_id(1)) == (key == red)
        other = blue if key == red else red
        for via in ("home", "c2"):
            for reader in (key, ADMIN):
                job = await cells.must(via, "GET", f"/v1/jobs/{job_id}?wait=0", key=reader)
                assert job["payload"] == {"n": 21}
            assert (await cells.call(via, "GET", f"/v1/jobs/{job_id}", key=other)).status == 404
    stored = views.job(cells.nodes["c2"].raft.state, int(ids[red, "home"]))
    assert stored is not None
    assert b'"n"' not in stored.payload

    # A tenant cannot choose another cell, neither by its key nor by the nodes' own header.
    for via in ("home", "c2"):
        assert (await cells.call(via, "POST", "/v1/jobs", JOB, f"{red}@home")).status == 403
        await cells.call(via, "POST", "/v1/jobs", JOB, red, X_Quorate_Routed_To="home")
    assert jobs_in(cells, "home") == 2
    for path in ("/v1/cells", "/v1/placements"):
        assert (await cells.call("home", "GET", path, key=red)).status == 403
    assert (await cells.call("home", "POST", "/v1/cells/sync", b"", red)).status == 403

    listed = (await cells.must("c2", "GET", "/v1/cells"))["items"]
    assert [(each["name"], each["status"], each["tenants"]) for each in listed] == [
        ("home", "ready", 1),
        ("c2", "ready", 1),
    ]
    tenants = await cells.must("home", "GET", "/v1/tenants", key=f"{ADMIN}@c2")
    assert [each["name"] for each in tenants["items"]] == ["red"]
    metrics = await cells.call("home", "GET", "/metrics", key=f"{ADMIN}@c2")
    assert b'quorate_cell_ready{name="c2"} 1' in metrics.raw


async def test_a_key_without_a_tenant_follows_names_and_ids_but_never_spans_cells(
    cells: Cells,
) -> None:
    await cells.tenant("red", "c2")
    of_red = {"name": "t", "queue": "red.mail"}
    there = (await cells.must("home", "POST", "/v1/jobs", of_red))["id"]
    here = (await cells.must("c2", "POST", "/v1/jobs", {"name": "t"}))["id"]
    public_id = (await cells.must("c2", "GET", f"/v1/jobs/{there}/public-id"))["public_id"]
    assert (await cells.must("home", "GET", f"/v1/jobs/{public_id}"))["id"] == there
    await cells.must("home", "POST", "/v1/jobs", {**of_red, "depends_on": [there]})
    await cells.must("home", "POST", "/v1/jobs/batch", [{**of_red, "locks": ["red.db"]}])
    assert (await cells.must("home", "GET", "/v1/queues/red.mail"))["name"] == "red.mail"
    assert len((await cells.must("home", "GET", "/v1/jobs?queue=red.mail"))["items"]) == 3
    steps = [{"id": "a", **of_red}, {"id": "b", "name": "t"}]
    for path, body in (
        ("/v1/jobs/batch", [of_red, {"name": "t"}]),
        ("/v1/jobs/batch", {"jobs": [of_red, 7, {"name": "t", "queue": "mail"}]}),
        ("/v1/jobs", {**of_red, "depends_on": [here]}),
        ("/v1/jobs", {"name": "t", "depends_on": [there]}),
        ("/v1/jobs", {"name": "t", "depends_on": [public_id]}),
        ("/v1/jobs", {**of_red, "locks": ["db"]}),
        ("/v1/jobs", {**of_red, "on_failure": {"name": "t"}}),
        ("/v1/jobs/cancel", {"ids": [here, there]}),
        ("/v1/workflows", {"name": "w", "steps": steps}),
        ("/v1/workers", {"speaks": [], "tasks": ["t"], "queues": ["red.mail", "mail"]}),
    ):
        for via in ("home", "c2"):
            assert (await cells.call(via, "POST", path, body)).refusal == (409, "spans_cells"), body
    packed = msgspec.msgpack.encode([of_red, {"name": "t"}])
    lines = b"\n".join(map(msgspec.json.encode, (of_red, {"name": "t"})))
    for raw, kind in ((packed, "application/msgpack"), (lines, "application/x-ndjson")):
        answer = await cells.call("home", "POST", "/v1/jobs/batch", raw, Content_Type=kind)
        assert answer.refusal == (409, "spans_cells")
    pinned = await cells.call("home", "POST", "/v1/jobs", of_red, f"{ADMIN}@home")
    assert pinned.refusal == (409, "spans_cells")
    unknown = await cells.call("home", "GET", "/v1/jobs", key=f"{ADMIN}@c9")
    assert unknown.refusal == (404, "unknown_cell")
    assert (jobs_in(cells, "home"), jobs_in(cells, "c2")) == (1, 3)


async def test_webhooks_and_check_ins_reach_their_tenant_without_a_key(cells: Cells) -> None:
    red = await cells.tenant("red", "c2")
    hook = {"sender": "github", "secret": "x" * 8, "job": {"name": "t"}}
    path = (await cells.must("home", "PUT", "/v1/hooks/push", hook, red))["path"]
    signature = "sha256=" + hmac.new(b"x" * 8, b"{}", hashlib.sha256).hexdigest()
    answer = await cells.call(
        "home", "POST", path, b"{}", "",
        X_Hub_Signature_256=signature, X_GitHub_Delivery="1", X_GitHub_Event="push",
    )  # fmt: skip
    assert (answer.status, jobs_in(cells, "c2")) == (200, 1)
    checkin = await cells.must("home", "PUT", "/v1/checkins/c", {"every_seconds": 3600}, red)
    await cells.must("home", "POST", checkin["path"], key="")
    assert (await cells.must("c2", "GET", "/v1/checkins/c", key=red))["state"] == "ok"


async def test_keys_are_managed_through_any_cell_and_a_revocation_holds_everywhere(
    cells: Cells,
) -> None:
    await cells.add("c3", access_key_file=None)
    red = await cells.tenant("red", "c2")
    made = await cells.must("c3", "POST", "/v1/keys", {"name": "k", "role": "worker"}, red)
    for via in cells.nodes:
        await cells.must(via, "POST", "/v1/jobs", JOB, made["key"])
    headers = {"Authorization": f"Bearer {made['key']}"}
    stream = f"{cells.url('c2')}/v1/workers/stream"
    async with cells.session.ws_connect(stream, headers=headers, protocols=[SUBPROTOCOL]) as worker:
        revoked = await cells.call("c2", "DELETE", f"/v1/keys/{made['id']}", key=red)
        assert revoked.status == 204
        assert "X-Quorate-Cells-Behind" not in revoked.headers
        for via in cells.nodes:  # The response has waited for all cells.
            assert (await cells.call(via, "POST", "/v1/jobs", JOB, made["key"])).status == 401
        last = await worker.receive()
        assert last.type is aiohttp.WSMsgType.BINARY
        assert b"unauthorized" in last.data
    trail = await cells.must("c2", "GET", "/v1/audit", key=f"{red}@home")
    assert "revoke" in [entry["action"] for entry in trail["items"]]


async def test_sign_ons_are_copied_and_removed(cells: Cells) -> None:
    async def names_are(*names: str) -> bool:
        return (await cells.must("c2", "GET", "/v1/access", key=""))["sign_on"] == list(names)

    for name in ("ci", "people"):
        await cells.nodes["home"].proposer.propose(SetSignOn(SignOn(name, "https://127.0.0.1")))
    await until(lambda: names_are("ci", "people"))
    await cells.must("c2", "DELETE", "/v1/sign-on/ci")
    assert await names_are("people")


async def test_a_new_key_is_not_called_invalid_by_a_cell_that_is_behind(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cells.tenant("red", "c2")
    runtime: Any = cells.nodes["c2"].parts.cells
    await runtime.close()  # The cell stops copying.
    monkeypatch.setattr(directory_replication, "COPY_SECONDS", 0.01)
    new = await cells.key(tenant="red")
    assert (await cells.call("home", "GET", "/v1/jobs", key=new)).refusal == (503, "not_ready")


async def test_a_cell_works_while_another_is_down_and_catches_up(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    red, blue = await cells.tenant("red", "c2"), await cells.key(tenant="blue")
    home, c2 = cells.nodes["home"], cells.nodes["c2"]
    await home.stop()
    await c2.stop()
    await c2.start()  # A restart needs no other cell either.
    await until(lambda: c2.raft.is_leader)
    await cells.must("c2", "POST", "/v1/jobs", JOB, red)
    assert c2.leader_duties.is_running
    assert (await cells.call("c2", "POST", "/v1/jobs", JOB, blue)).refusal == (503, "no_quorum")
    listed = (await cells.must("c2", "GET", "/v1/cells"))["items"]
    assert [each["status"] for each in listed] == ["unreachable", "ready"]

    await c2.stop()
    await home.start()
    await until(lambda: home.raft.is_leader)
    await cells.must("home", "POST", "/v1/jobs", JOB, blue)
    monkeypatch.setattr(directory_replication, "COPY_SECONDS", 0.01)
    revoked = await cells.call("home", "DELETE", f"/v1/keys/{red.split('_')[1]}")
    assert (revoked.status, revoked.headers["X-Quorate-Cells-Behind"]) == (204, "c2")
    await c2.start()
    await until(lambda: c2.raft.is_leader and not c2.raft.state.tables.keys.tenants.get("red"))
    assert (await cells.call("c2", "GET", "/v1/jobs", key=red)).status == 401


async def test_only_a_new_tenant_is_placed_and_its_deletion_covers_its_cell(cells: Cells) -> None:
    red = await cells.tenant("red", "c2")
    await cells.key(tenant="blue")
    await cells.must("home", "POST", "/v1/jobs", {"name": "t", "queue": "green.mail"})
    for tenant, cell in (("red", "home"), ("blue", "c2"), ("green", "c2")):
        answer = await cells.call("c2", "PUT", f"/v1/placements/{tenant}", {"cell": cell})
        assert answer.refusal == (409, "conflict")
    assert (await cells.call("home", "DELETE", "/v1/cells/c2")).refusal == (409, "in_use")

    await cells.must("home", "PUT", "/v1/secrets/stripe", {"tasks": ["*"], "value": "x" * 8}, red)
    job = await cells.must("home", "POST", "/v1/jobs", JOB, red)
    assert (await cells.call("home", "DELETE", "/v1/tenants/red")).refusal == (409, "conflict")
    await cells.must("home", "POST", f"/v1/jobs/{job['id']}/cancel", key=red)
    deletion = partial(cells.call, "c2", "DELETE")
    assert (await deletion("/v1/tenants/red")).status == 204
    assert (await deletion("/v1/tenants/red")).refusal == (404, "unknown_tenant")
    for via in cells.nodes:
        assert (await cells.call(via, "GET", "/v1/jobs", key=red)).status == 401
    assert (await cells.must("c2", "GET", "/v1/secrets", key=f"{ADMIN}@c2"))["items"] == []
    await cells.must("home", "DELETE", "/v1/cells/c2")
    assert len((await cells.must("home", "GET", "/v1/cells"))["items"]) == 1


async def test_a_cluster_that_cannot_be_a_cell_is_refused_and_nothing_changes(
    tmp_path: Path,
) -> None:
    async with running_cells(tmp_path) as cells:
        await cells.cluster("used")
        await cells.must("used", "POST", "/v1/jobs", JOB)
        await cells.cluster("stranger", cluster_secret="another secret altogether")
        for url, reason in (
            (cells.url("used"), "has had jobs"),
            (cells.url("stranger"), "cluster_secret differs"),
            (cells.url("home"), "already the cell home"),
            (f"https://127.0.0.1:{free_port()}", "gave a usable response"),
            (f"http://127.0.0.1:{free_port()}", "must use https"),
        ):
            answer = await cells.call("home", "PUT", "/v1/cells/c2", {"nodes": [url]})
            assert reason in answer.json["detail"]
        for path in ("/v1/cells/join", "/v1/cells/sync"):
            assert (await cells.call("home", "POST", path, b"\xc1")).refusal == (400, "bad_request")
        for node in cells.nodes.values():
            assert (node.parts.cells, directory.identity(node.raft.state)) == (None, None)


async def test_a_restored_cell_waits_for_home_and_then_forgets_revoked_keys(cells: Cells) -> None:
    red, revoked = await cells.tenant("red", "c2"), await cells.key(tenant="red")
    await cells.must("c2", "POST", "/v1/jobs", JOB, red)
    backup = await cells.backup("c2")
    await cells.must("home", "DELETE", f"/v1/keys/{revoked.split('_')[1]}")
    await cells.nodes["home"].stop()
    c2 = await cells.restore("c2", backup)
    assert (await cells.call("c2", "POST", "/v1/jobs", JOB, revoked)).refusal == (503, "not_ready")
    assert not c2.leader_duties.is_running
    await cells.nodes["home"].start()
    await until(lambda: c2.leader_duties.is_running)
    assert (await cells.call("c2", "POST", "/v1/jobs", JOB, revoked)).status == 401
    assert len((await cells.must("home", "GET", "/v1/jobs", key=red))["items"]) == 1

    # A copy at another address, as in a drill, works only when an admin says so.
    copy = await cells.restore("c2", backup, http=f"127.0.0.1:{free_port()}")
    runtime: Any = copy.parts.cells
    await until(lambda: any("is registered at" in each.text for each in runtime.warnings()))
    assert not copy.leader_duties.is_running
    await cells.must("home", "PUT", "/v1/cells/c2", {"nodes": [cells.url("c2")]})
    await until(lambda: copy.leader_duties.is_running)


async def test_a_restored_home_learns_the_cells_and_keeps_what_no_split_has_copied(
    tmp_path: Path,
) -> None:
    async with running_cells(tmp_path) as cells:
        await cells.must("home", "POST", "/v1/jobs", JOB, await cells.key(tenant="red"))
        backup = await cells.backup("home")  # It is older than the second cell.
        c2 = await cells.add("c2")
        await c2.proposer.propose(CopyDirectory(placements=(Placement("red", "c2"),)))
        await c2.stop()
        home = await cells.restore("home", backup, restore_awaits_cells=True)
        assert not home.leader_duties.is_running
        await c2.start()
        await until(lambda: directory.cell_of(home.raft.state, "red") == "c2")
        await until(lambda: home.leader_duties.is_running)
        assert jobs_in(cells, "home") == 1
        assert (await cells.must("home", "GET", "/v1/cells/home"))["stranded_tenants"] == ["red"]


async def test_a_cell_of_three_nodes_is_followed_through_a_change_of_leader(
    tmp_path: Path,
) -> None:
    async with running_cells(tmp_path) as cells:
        peers = tuple(f"127.0.0.1:{free_port()}" for _ in range(3))
        nodes = [
            await cells.start(cells.settings(f"n{number}", listen=listen, peers=peers))
            for number, listen in enumerate(peers)
        ]
        await until(lambda: all(node.raft.state.tables.keys for node in nodes))
        await cells.must("home", "PUT", "/v1/cells/c2", {"nodes": [nodes[0].raft.own_url]})
        red = await cells.tenant("red", "c2")
        await cells.must("home", "POST", "/v1/jobs", JOB, red)
        follower = next(node for node in nodes if not node.raft.is_leader)
        await until(lambda: follower.raft.state.tables.tenant_records.find("red"))
        encrypted = await cells.call(follower.raft.own_url, "PUT", "/v1/tenants/red/encryption", {})
        assert encrypted.status == 200
        assert "X-Quorate-Job-Warnings" not in encrypted.headers
        await next(node for node in nodes if node.raft.is_leader).stop()

        async def is_served() -> bool:
            key = await cells.key(tenant="red")
            return (await cells.call("home", "GET", "/v1/jobs", key=key)).status == 200

        await until(is_served)


async def test_workers_and_clients_find_their_cell_and_then_need_no_other(
    plain: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_discovery, "FIRST_SECONDS", 0.0)
    red, home = await plain.tenant("red", "c2"), plain.url("home")
    async with (
        Worker(app, nodes=home, key=red, queues=["mail"], grace=0),
        # This worker has no tenant and knows only the wrong cell, which relays its connection.
        Worker(app, nodes=plain.url("c2"), key=ADMIN, queues=["mail"], grace=0),
        Client(home, key=red) as client,
        Client(plain.url("c2"), key=ADMIN) as shared,
    ):

        async def run_job(client: Client) -> bool:
            assert await (await client.submit("double", {"n": 4}, queue="mail")).result() == 8
            return client.transport.node == plain.url("c2")

        await run_job(shared)
        await until(lambda: run_job(client))
        assert forwarded(plain, "home", "c2") > 0
        await plain.nodes["home"].stop()
        assert await run_job(client)


async def test_a_shared_worker_is_told_that_it_serves_only_one_cell(
    plain: Cells, caplog: pytest.LogCaptureFixture
) -> None:
    await plain.tenant("red", "c2")
    await plain.tenant("blue", "home")
    home, warning = plain.url("home"), "serves `*` only in the home cell"
    both = Worker(app, nodes=home, key=ADMIN, queues=["red.mail", "blue.mail"], grace=0)
    with pytest.raises(WorkerRefused, match="mail' belongs to the cell c2"):
        await both.run()
    async with (
        Worker(app, nodes=home, key=f"{ADMIN}@c2", queues=["*"], grace=0),
        Client(home, key=ADMIN) as client,
    ):
        with outside_tenant():
            job = await client.submit("double", {"n": 4}, queue="red.mail")
        assert await job.result() == 8
        assert warning not in caplog.text
        async with Worker(app, nodes=home, key=ADMIN, queues=["*"], grace=0):
            await until(lambda: warning in caplog.text)


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("cell", "via", "flags"),
    [
        ("c2", "c2", ()),
        pytest.param("c2", "home", ("--cell", "c2"), marks=pytest.mark.nightly),
        pytest.param("home", "home", (), marks=pytest.mark.nightly),
    ],
)
async def test_the_backup_drill_restores_one_cell_and_leaves_the_others_alone(
    plain: Cells, cell: str, via: str, flags: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    await plain.must("home", "POST", "/v1/jobs", JOB, await plain.tenant("red", cell))
    monkeypatch.setenv("QUORATE_KEY", ADMIN)
    report = await passed_drill("backup", "--jobs", "10", "--nodes", plain.url(via), *flags)
    assert f"This drill covers only the cell {cell}." in report["notes"]
    found = {each["name"]: each["found"] for each in report["criteria"]}
    assert found["random jobs, restored"] == "1 equal"
    other = plain.nodes["home" if cell == "c2" else "c2"].raft.state
    assert other.totals.submitted == 0
    assert directory.cells(other).find(cell).urls == (plain.url(cell),)


async def test_the_command_line_shows_one_cell_or_all(
    plain: Cells, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("QUORATE_NODES", plain.url("home"))
    monkeypatch.setenv("QUORATE_KEY", ADMIN)

    async def quorate(line: str, field: str) -> list[str]:
        monkeypatch.setenv("QUORATE_CELL", "")
        assert await asyncio.to_thread(run, [*line.split(), "--json"]) == 0
        return [json.loads(each)[field] for each in capsys.readouterr().out.splitlines()]

    await plain.cluster("c3")
    assert await quorate(f"cells add c3 {plain.url('c3')}", "status") == ["ready"]
    assert await quorate("cells place red c3", "cell") == ["c3"]
    assert await quorate("cells tenants", "tenant") == ["red"]
    for queue in ("mail", "red.mail"):
        await quorate(f"submit t --queue {queue}", "job_id")
    assert await quorate("jobs list", "queue") == ["mail"]
    assert await quorate("jobs list --cell c3", "queue") == ["red.mail"]
    assert await quorate("jobs list --cell all", "queue") == ["mail", "red.mail"]
    await quorate("cells remove c2", "name")
    assert await quorate("cells list", "name") == ["home", "c3"]


async def test_the_client_warns_of_a_cell_that_still_accepts_a_revoked_key(
    plain: Cells, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    red = await plain.tenant("red", "c2")
    await plain.nodes["c2"].stop()
    monkeypatch.setattr(directory_replication, "COPY_SECONDS", 0.01)
    async with Client(plain.url("home"), key=ADMIN) as client:
        await client.access.revoke(red.split("_")[1])
    assert "still accept it until they reach the home cell again: c2" in caplog.text


def test_no_default_error_speaks_of_cells() -> None:
    assert [text for _, text in REJECTED.values() if re.search(r"\b(cell|split)", text)] == []


async def test_a_compressed_submission_reaches_the_cell_of_its_queue(cells: Cells) -> None:
    await cells.tenant("red", "c2")
    body = gzip.compress(json.dumps({**JOB, "queue": "red.mail"}).encode())
    answer = await cells.call("home", "POST", "/v1/jobs", body, Content_Encoding="gzip")
    assert (answer.status, jobs_in(cells, "home"), jobs_in(cells, "c2")) == (201, 0, 1)
