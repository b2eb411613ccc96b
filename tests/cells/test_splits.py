"""Splits of real nodes: refusals, cancellation, the retained log and an interrupted founding.

`chaos.live.splits` has the scenarios under load, and `tests/conformance` covers every resource.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.snapshots.new_cluster_from_member import SUCCESSOR_FOLDER, adopt_successor
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.splits.views import splits
from cluster.machine.stored.cells import tables as cells_tables
from cluster.node import Node
from cluster.settings import Settings
from tests.cells.cell_rig import ADMIN, Cells, running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

SPLIT = "/v1/cells/home/split"
JOB = {"name": "send", "queue": "mail"}
OF_RED, OF_NOBODY = {"name": "send", "queue": "red.mail"}, {"name": "send", "queue": "plain"}


@pytest.fixture
async def cells(tmp_path: Path) -> AsyncIterator[Cells]:
    async with running_cells(tmp_path, has_tls=False) as running:
        yield running


def joining(cells: Cells, **more: Any) -> Settings:
    return cells.settings("c2", join=True, peers=(cells.nodes["home"].raft.node_id,), **more)


def request_for(*members: str) -> dict[str, Any]:
    return {"into": "c2", "tenants": ["red"], "members": [*members]}


async def waits_for(cells: Cells, text: str) -> None:
    async def is_named() -> bool:
        return text in ((await cells.must("home", "GET", SPLIT))["waits_for"] or "")

    await until(is_named)


async def test_a_split_that_cannot_work_is_refused_and_changes_nothing(cells: Cells) -> None:
    home, good = cells.nodes["home"], request_for("127.0.0.1:1")
    await cells.key(tenant="red")
    for change, pointer in (
        ({"into": "home"}, "/into"),
        ({"tenants": ["red", "nobody"]}, "/tenants"),
        ({"members": [home.raft.node_id]}, "/members"),
    ):
        answer = await cells.call("home", "PUT", SPLIT, good | change)
        assert answer.status == 422 and pointer in answer.raw.decode(), answer.raw
    assert (await cells.call("home", "PUT", "/v1/cells/c9/split", good)).status == 404
    assert (await cells.call("home", "DELETE", SPLIT)).status == 404

    plain = (await cells.must("home", "POST", "/v1/jobs", OF_NOBODY))["job_id"]
    steps = [{"id": "a", **OF_RED}, {"id": "b", **OF_NOBODY}]
    for path, body, named in (
        ("/v1/jobs", OF_RED | {"depends_on": [plain]}, "a dependency of job"),
        ("/v1/jobs", OF_RED | {"locks": ["shared"]}, "a lock of job"),
        ("/v1/jobs", OF_NOBODY | {"on_success": OF_RED}, "a follow-up of job"),
        ("/v1/workflows", {"name": "w", "steps": steps}, "the workflow"),
        ("/v1/schedules", OF_RED | {"id": "nightly", "every_seconds": 3600}, "schedule nightly"),
        ("/v1/workers", {"speaks": [], "queues": ["*"], "tasks": ["other"]}, "the worker w1"),
        (
            "/v1/workers",
            {"speaks": [], "queues": ["red.mail"], "tasks": ["other"]},
            "the key of the worker w2",
        ),
    ):
        await cells.must("home", "POST", path, body)
        answer = await cells.call("home", "PUT", SPLIT, good)
        assert answer.json["code"] == "spans_cells" and named in answer.json["detail"], answer.raw
    assert directory.identity(home.raft.state) is None and not home.raft.consensus.peers()


@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_a_rule_or_webhook_without_a_tenant_may_not_start_jobs_across_the_split(
    cells: Cells, is_encrypted: bool
) -> None:
    red, asked = await cells.key(tenant="red"), request_for("127.0.0.1:1")
    await cells.must("home", "PUT", "/v1/tenants/red/encryption", {"enabled": is_encrypted})
    rule, hook = {"event": "paid"}, {"sender": "token", "secret": "a token of the sender"}
    for job in (OF_RED, OF_NOBODY | {"on_failure": OF_RED}):
        for path, body, named in (("rules", rule, "the rule x"), ("hooks", hook, "the webhook x")):
            await cells.must("home", "PUT", f"/v1/{path}/x", body | {"job": job})
            answer = await cells.call("home", "PUT", SPLIT, asked)
            assert answer.refusal == (409, "spans_cells"), answer.raw
            assert answer.json["detail"].count(named) == 1
            await cells.must("home", "DELETE", f"/v1/{path}/x")
    await cells.must("home", "PUT", "/v1/rules/x", rule | {"job": OF_NOBODY})
    await cells.must("home", "PUT", "/v1/rules/x", rule | {"job": JOB}, red)
    await cells.must("home", "PUT", "/v1/hooks/red.y", hook | {"job": OF_RED})
    await cells.must("home", "PUT", SPLIT, asked)


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({}, "it belongs to another cluster"),
        ({"cluster_secret": "another secret than that of home"}, "it ended the handshake"),
    ],
)
async def test_the_split_says_why_a_running_node_cannot_join(
    cells: Cells, settings: dict[str, str], reason: str
) -> None:
    await cells.key(tenant="red")
    stranger = await cells.cluster("c2", **settings)
    await cells.must("home", "PUT", SPLIT, request_for(stranger.raft.node_id))
    await waits_for(cells, f"cannot join: {reason}")
    await stranger.stop()
    await waits_for(cells, "is not connected")


async def test_a_node_without_the_key_holds_the_split_up_until_it_is_cancelled(
    cells: Cells,
) -> None:
    home, red = cells.nodes["home"], await cells.key(tenant="red")
    await cells.must("home", "PUT", "/v1/tenants/red/encryption", {})
    job_id = (await cells.must("home", "POST", "/v1/jobs", JOB, red))["job_id"]
    settings = joining(cells, encryption_key_file=None)
    await cells.must("home", "PUT", SPLIT, request_for(settings.advertise))
    await cells.start(settings)
    await waits_for(cells, "lacks the encryption key of tenant red")
    assert (await cells.call("home", "PUT", SPLIT, request_for("127.0.0.1:1"))).status == 409
    await cells.must("home", "DELETE", SPLIT)
    await until(lambda: not splits(home.raft.state))
    assert not home.raft.consensus.peers() and directory.cell_of(home.raft.state, "red") == "home"
    assert (await cells.must("home", "GET", f"/v1/jobs/{job_id}", key=red))["status"] == "pending"


async def test_the_old_cell_keeps_its_log_until_a_failed_founding_is_repeated(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    home, red = cells.nodes["home"], await cells.key(tenant="red")
    job_id = (await cells.must("home", "POST", "/v1/jobs", JOB, red))["job_id"]
    waiting = asyncio.create_task(cells.call("home", "GET", f"/v1/jobs/{job_id}?wait=60", key=red))

    def fail(*arguments: object, **more: object) -> None:
        raise OSError("no space left")

    settings = joining(cells)
    with monkeypatch.context() as patch:
        patch.setattr("cluster.cells.split_coordinator.write_successor", fail)
        await cells.must("home", "PUT", SPLIT, request_for(settings.advertise))
        assert "no space left" in (await (await cells.start(settings)).ended() or "")
    await waits_for(cells, "did not start as a node of that cell")
    assert (await cells.call("home", "DELETE", SPLIT)).status == 409
    assert (await cells.call("home", "POST", "/v1/jobs", JOB, red)).status == 503
    (ended,) = await asyncio.gather(waiting, return_exceptions=True)
    assert isinstance(ended, Exception) or ended.status == 503, "the job must not look unknown"
    snapshot = asyncio.create_task(home.raft.consensus.snapshot_now())
    await cells.must("home", "POST", "/v1/jobs", OF_NOBODY)
    assert not (await asyncio.wait([snapshot], timeout=0.3))[0]

    new: Node = await cells.start(settings)
    await snapshot
    assert splits(home.raft.state).current is None
    await new.ready()
    assert [*new.raft.state.tables.jobs] == [int(job_id)]
    assert int(job_id) not in home.raft.state.tables.jobs
    added = await cells.must("home", "POST", "/v1/jobs", JOB, red)
    assert int(added["job_id"]) >= cells_tables.first_id(1)


@pytest.mark.parametrize("syncs", range(7))
def test_an_interrupted_exchange_of_the_log_is_completed(
    tmp_path: Path, syncs: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ("journal/1", "snapshots/1", "identity.json")
    for folder, text in ((tmp_path, "old"), (tmp_path / SUCCESSOR_FOLDER, "new")):
        for name in (*names, f"journal/{text}"):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)
    left = iter(range(syncs))
    with monkeypatch.context() as patch, pytest.raises(StopIteration):
        patch.setattr(type(OS_FILES), "sync_folder", lambda self, folder: next(left))
        adopt_successor(tmp_path)
    adopt_successor(tmp_path)
    assert [(tmp_path / name).read_text() for name in names] == ["new"] * 3
    assert not (tmp_path / "journal/old").exists() and not (tmp_path / SUCCESSOR_FOLDER).exists()


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("has_served", [False, True])
async def test_only_the_copy_that_a_split_left_is_deleted(cells: Cells, has_served: bool) -> None:
    red = await cells.key(tenant="red")
    await cells.must("home", "POST", "/v1/jobs", JOB, red)
    await cells.add("other")
    home = await cells.restore("home", await cells.backup("home"))
    await until(lambda: home.leader_duties.is_running)
    backup = await cells.backup("home")
    node = await cells.start(joining(cells))
    await cells.must("home", "PUT", SPLIT, request_for(node.raft.node_id))
    await until(lambda: splits(home.raft.state).current is None)
    await node.ready()
    other = cells.nodes["other"]
    await until(lambda: directory.cell_of(other.raft.state, "red") == "c2")
    await node.stop()
    await other.stop()
    home = await cells.restore("home", backup)
    if has_served:
        await cells.must("home", "POST", "/v1/cells/confirm")
        await cells.must("home", "POST", "/v1/jobs", JOB, red)
        home = await cells.restore("home", await cells.backup("home"))
    await node.start()
    await until(lambda: directory.cell_of(home.raft.state, "red") == "c2")
    await other.start()
    await until(lambda: home.leader_duties.is_running)
    assert len(home.raft.state.tables.jobs) == 2 * has_served


async def test_cells_are_added_and_split_while_the_secret_changes(tmp_path: Path) -> None:
    before = {"cluster_secret": "o" * 20, "accepted_cluster_secret": "n" * 20}
    after = {"cluster_secret": "n" * 20, "accepted_cluster_secret": "o" * 20}
    async with AsyncExitStack() as stack:
        cells = Cells(tmp_path, stack, has_tls=False)
        home = await cells.cluster("home", **before)
        await cells.add("c1", **after)
        await cells.must("home", "POST", "/v1/jobs", JOB, await cells.tenant("blue", "c1"))
        red = await cells.key(tenant="red")
        members = [
            await cells.start(
                cells.settings(name, join=True, peers=(home.raft.node_id,), **secrets)
            )
            for name, secrets in (("a", before), ("b", after), ("c", after))
        ]
        await cells.must(
            "home", "PUT", SPLIT, request_for(*(node.raft.node_id for node in members))
        )
        await until(lambda: all(directory.own_cell(node.raft.state) == "c2" for node in members))
        for node in members:
            await node.ready()
        assert len({node.raft.consensus.cluster_id for node in members}) == 1

        async def accepts_job() -> bool:
            return (await cells.call("c1", "POST", "/v1/jobs", JOB, red)).status < 300

        await until(accepts_job)


async def test_a_split_into_one_node_leaves_no_warning(cells: Cells) -> None:
    home = cells.nodes["home"]
    await cells.key(tenant="red")
    node = cells.nodes["c2"] = await cells.start(joining(cells))
    await cells.must("home", "PUT", SPLIT, request_for(node.raft.node_id))
    await until(lambda: splits(home.raft.state).current is None)

    async def problems_of_both_cells() -> list[str]:
        await node.ready()
        await until(lambda: node.leader_duties.is_running)
        path = "/v1/problems?consistency=linearizable"
        pages = [await cells.must(cell, "GET", path, key=f"{ADMIN}@{cell}") for cell in cells.nodes]
        return [each["text"] for page in pages for each in page["items"]]

    assert await problems_of_both_cells() == []
    await node.stop()
    await node.start()
    await asyncio.sleep(60)
    assert await problems_of_both_cells() == []
