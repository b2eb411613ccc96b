"""Tests erasures and age limits with real workers in a simulated cluster."""

import asyncio
import json
import os
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from erasure_stories import ALICE, everything, post, start_with_echo, two_steps
from observed_nodes import ObservedCluster, simulation

from cluster.actors.payloads.referenced_file_scan import _scan
from cluster.machine.reducers.erasures.views import erasures
from cluster.services.erasures import large_files
from cluster.services.store import cleanup, name_prefixes
from quorate import Context, NonRetryable, OutcomeUnknown, SyncClient
from quorate.clients.large_outputs import LargeOutputStore
from quorate.clients.transport import Transport
from quorate.errors import QuorateError
from quorate.wire.erasures import EraseAnswer
from quorate.worker import erased_files
from quorate.worker.erased_files import ErasedFileRemover

MINUTE = 1 / 1440  # in days


def reasons(answer: EraseAnswer) -> list[str]:
    return [each.reason for each in answer.left]


async def scan_without_fork(raft: Any, decrypt: None, files: set[str]) -> set[str]:
    wanted = {each.encode() for each in files}
    return {each.decode() for each in _scan(raft.dump(), decrypt, wanted, os.getppid())}


@pytest.mark.parametrize("by_id", [False, True])
@simulation(nodes=3)
async def test_a_function_goes_with_all_its_children(cluster: ObservedCluster, by_id: bool) -> None:
    app = cluster.app

    @app.task()
    async def child(ctx: Context, user: str) -> str:
        await app.submit("echo", f"keyed {user}", key=f"{ctx.job_id}/more", metadata={"user": user})
        await post(cluster, "workflows", {**two_steps(user, user), "key": f"{ctx.job_id}-flow"})
        return f"result {user}"

    @app.task()
    async def parent(ctx: Context, user: str) -> None:
        await ctx.call("child", child, user)
        await ctx.sleep("pause", 5)
        raise NonRetryable(f"error {user}")

    await start_with_echo(cluster)
    ids = {}
    for user in ("alice", "bobby"):
        ids[user] = (await parent.submit(user, metadata={"user": user})).id
        await post(cluster, f"jobs/{ids[user]}/messages", {"topic": "t", "payload": user})
    selection: dict[str, Any] = {"ids": [ids["alice"]]} if by_id else {"metadata": ALICE}
    selection["keep_descendants"] = True
    await asyncio.sleep(2)
    early = await app.client.jobs.erase(**selection)
    keyed = ["possible_child"] * 2 if by_id else ["needed"] * 4
    assert (early.jobs, reasons(early)) == ([], ["unfinished", "needed", *keyed])
    await asyncio.sleep(10)
    before = await everything(cluster)
    cluster.kill(2)
    answer = await app.client.jobs.erase(**selection)
    if by_id:
        assert (len(answer.jobs), reasons(answer)) == (2, keyed)
        assert (await app.client.jobs.erase(answer.left[0].id)).complete
        assert (await app.client.workflows.erase(answer.left[1].id)).complete
    else:
        assert (answer.complete, len(answer.jobs), len(answer.workflows)) == (True, 5, 1)
    cluster.restart(2)
    await asyncio.sleep(5)
    await cluster.move_leader(2)
    after = await everything(cluster)
    assert "alice" not in after
    assert after.count("bobby") == before.count("bobby") == before.count("alice") > 10


@simulation()
async def test_a_child_with_a_common_key_stays(cluster: ObservedCluster) -> None:
    @cluster.app.task(cache="1h")
    async def rates() -> int:
        return 7

    @cluster.app.task()
    async def parent(ctx: Context) -> int:
        return await ctx.call("rates", rates)

    await cluster.start_worker()
    for _ in ("the creator", "a later caller"):
        handle = await parent.submit()
        assert await handle.result() == 7
        answer = await cluster.app.client.jobs.erase([handle.id])
        assert (answer.jobs, reasons(answer)) == ([handle.id], ["shared"])
    assert (await cluster.app.client.jobs.erase(answer.left[0].id)).complete
    again = await rates.submit()
    assert again.id != answer.left[0].id and await again.result() == 7


@simulation()
async def test_the_date_of_an_erased_run_stays_done(cluster: ObservedCluster) -> None:
    await start_with_echo(cluster)
    client = cluster.app.client
    schedule = {"id": "s", "schedule": "* * * * *", "workflow": two_steps("alice", "alice")}
    await post(cluster, "schedules", schedule)
    await asyncio.sleep(70)
    before = await client.transport.json("GET", "/v1/schedules/s/dates")
    assert len((await client.workflows.erase(metadata=ALICE)).workflows) == 1
    after = await client.transport.json("GET", "/v1/schedules/s/dates")
    for dates in (before, after):
        assert [each["status"] for each in dates["items"]].count("completed") == 1


@simulation(dead_letter_retention_days=2 * MINUTE, workflow_retention_days=MINUTE)
async def test_age_limits_spare_young_and_needed_work(cluster: ObservedCluster) -> None:
    await start_with_echo(cluster)
    running = two_steps("carol", "fail")
    running["steps"].append({"id": "c", "name": "echo", "payload": "", "queue": "nobody"})
    graphs = (two_steps("alice", "alice"), two_steps("bobby", "fail"), running)
    ids = [int((await post(cluster, "workflows", each))["id"]) for each in graphs]
    tables = cluster.leader.raft.state.tables
    for workflows, letters in ((ids, 2), (ids[1:], 2), (ids[2:], 1)):
        await asyncio.sleep(50)
        assert ([*tables.workflows.by_id], len(tables.dead)) == (workflows, letters)
    # The history still has both steps, although only one of them has the metadata.
    assert len((await cluster.app.client.workflows.erase(metadata=ALICE)).jobs) == 2
    assert "alice" not in await everything(cluster)


@simulation()
async def test_workers_delete_the_files_that_nobody_shares(
    cluster: ObservedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A simulated cluster has no incarnation, from which the names of its files would come.
    monkeypatch.setattr(name_prefixes, "is_incarnation_id", lambda _: True)
    # Virtual time does not wait for the worker's own threads.
    monkeypatch.setattr(erased_files, "run_in_thread", AsyncMock(side_effect=lambda work: work()))
    for module in (large_files, cleanup):
        monkeypatch.setattr(module, "used_files", scan_without_fork)
    client = cluster.app.client
    store = LargeOutputStore(f"file://{tmp_path}")
    mark = (await client.transport.json("GET", "/v1/store"))["mark"]
    own, live, ended = (json.loads(store.put_payload(1, b'"text"', mark)) for _ in range(3))
    foreign = json.loads(store.put_payload(1, b'"text"'))
    job = {"name": "t", "payload": [own, live, ended, foreign], "metadata": ALICE}
    jobs = (job, {"name": "t", "payload": ended}, {"name": "t", "payload": live})
    ids = [(await post(cluster, "jobs", each))["id"] for each in jobs]
    store.mark_used(int(ids[1]), json.dumps(ended).encode())
    for job_id in ids[:2]:
        await client.jobs.cancel(job_id)
    answer = await client.jobs.erase(metadata=ALICE)
    left = {each.id: each.reason for each in answer.left}
    assert left == {foreign["$stored"]: "foreign", live["$stored"]: "shared"}
    table = erasures(cluster.leader.raft.state)
    await ErasedFileRemover(client.transport, LargeOutputStore("memory://other")).remove_pending()
    assert table.files_deleted_to == 0
    await cluster.start_worker(large_outputs=store.address)
    await asyncio.sleep(65)
    assert table.files_deleted_to == 0
    assert (await client.jobs.erasures())[0].pending_files == [foreign["$stored"]]
    await post(cluster, "store/erased", {"deleted": [foreign["$stored"]]})
    assert table.files_deleted_to == 1
    status = await client.members.scrub_status()
    assert status.places()[-1].activity == "no listed file is pending"
    kept = {f"{store.address}/{name}" for name in store.names() if name.endswith(".json")}
    assert kept == {each["$stored"] for each in (live, ended, foreign)}
    (record,) = await client.jobs.erasures()
    assert record.shared_files == [live["$stored"], ended["$stored"]]


def test_the_blocking_client_sends_the_same_request(monkeypatch: pytest.MonkeyPatch) -> None:
    request = AsyncMock(return_value=Mock(body=b'{"workflows": ["7"]}'))
    monkeypatch.setattr(Transport, "request", request)
    with SyncClient("node.invalid:1", follow_members=False) as client:
        assert client.workflows.erase(["7"]).workflows == ["7"]
    assert request.call_args.args[1:] == ("/v1/workflows/erase", b'{"dry_run":false,"ids":["7"]}')


@simulation()
async def test_a_lost_answer_is_not_taken_for_a_complete_erasure(cluster: ObservedCluster) -> None:
    await post(cluster, "jobs", {"name": "t"})  # The application declares itself first.
    cluster.lose_answers = 1
    with pytest.raises(OutcomeUnknown, match="erase again"):
        await cluster.app.client.jobs.erase(metadata=ALICE)


@simulation()
async def test_a_caller_goes_without_other_peoples_calls(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def look(user: str) -> str:
        return user

    @cluster.app.task()
    async def digest(ctx: Context) -> None:
        for user in ("alice", "bobby"):
            await ctx.call(user, look, user, metadata={"user": user})

    await cluster.start_worker()
    jobs = cluster.app.client.jobs
    caller = await digest.submit()
    await caller.result()
    for _ in range(2):
        assert reasons(await jobs.erase(metadata=ALICE)) == ["has_copy", "needed"]
    answer = await jobs.erase([caller.id])
    assert (answer.jobs, reasons(answer)) == ([caller.id], ["shared", "shared"])
    assert (await jobs.erase(metadata=ALICE)).complete
    assert "alice" not in await everything(cluster)
    assert (await jobs.get(answer.left[1].id)).metadata == {"user": "bobby"}


@simulation()
async def test_a_key_alone_does_not_select_work(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def nap(ctx: Context) -> None:
        await ctx.sleep("pause", 5)

    await start_with_echo(cluster)
    jobs = cluster.app.client.jobs
    alice = await nap.submit(metadata=ALICE)
    await asyncio.sleep(1)
    await cluster.app.submit("echo", "bobby", key=f"{alice.id}-invoice")
    step = {"id": "a", "name": "echo", "payload": "bobby"}
    await post(cluster, "workflows", {"name": "w", "steps": [step], "key": f"{alice.id}-01-02"})
    await alice.result()
    for _ in range(2):
        assert reasons(await jobs.erase(metadata=ALICE)) == ["needed", *["possible_child"] * 2]
    answer = await jobs.erase([alice.id])
    assert (answer.jobs, answer.workflows, answer.complete) == ([alice.id], [], False)


@simulation()
async def test_a_run_is_erased_by_the_metadata_of_its_submission(cluster: ObservedCluster) -> None:
    inner = cluster.app.workflow("inner")
    flow = cluster.app.workflow("outer")

    @inner.task()
    async def split(metadata: str) -> list[str]:
        return [metadata]

    @inner.task(each=split)
    async def greet(user: str) -> str:
        return user

    flow.wait("pause", 1, after=flow.include(inner))
    await cluster.start_worker()
    workflows = cluster.app.client.workflows
    alice = await flow.submit("alice", metadata=ALICE)
    bobby = await flow.submit("bobby")
    await asyncio.sleep(5)
    assert (await workflows.get(alice.id)).graph_version == flow.version
    answer = await cluster.app.client.jobs.erase(metadata=ALICE)
    assert (answer.complete, answer.workflows) == (True, [alice.id])
    assert "alice" not in await everything(cluster)
    assert (await workflows.get(bobby.id)).status == "completed"


@simulation()
async def test_a_dead_letter_outlives_a_workflow_of_two_people(cluster: ObservedCluster) -> None:
    await start_with_echo(cluster)
    graph = two_steps("alice", "alice")
    graph["steps"][1] |= {"payload": "fail", "metadata": {"user": "bobby"}}
    flow = await post(cluster, "workflows", graph)
    await asyncio.sleep(2)
    client = cluster.app.client
    alice, bobby = (await client.workflows.erase([flow["id"]])).left
    assert (await client.jobs.erase(metadata=ALICE)).jobs == [alice.id]
    assert "alice" not in await everything(cluster)
    assert (await client.jobs.get(bobby.id)).payload == "fail"


@simulation()
async def test_each_remedy_warns_of_another_persons_work(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def deliver() -> None:
        pass

    @cluster.app.task()
    async def gift(ctx: Context) -> None:
        await ctx.call("deliver", deliver, metadata=ALICE)

    await start_with_echo(cluster)
    await gift.submit(metadata={"user": "bobby"})
    graph = two_steps("alice", "alice")
    graph["steps"][1]["metadata"] = {"user": "bobby"}
    await post(cluster, "workflows", graph)
    await asyncio.sleep(2)
    answer = await cluster.app.client.jobs.erase(metadata=ALICE)
    assert sorted(reasons(answer)) == ["has_copy", "needed", "needed", "shared"]
    for each in answer.left:
        assert "another person's work" in each.detail
        assert each.reason == "needed" or "user=bobby" in each.detail


@simulation()
async def test_another_persons_key_does_not_block_an_erasure(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def nap(ctx: Context) -> None:
        await ctx.sleep("pause", 5)

    await start_with_echo(cluster)
    alice = await nap.submit(metadata=ALICE)
    await asyncio.sleep(1)
    await cluster.app.submit("echo", "", key=f"{alice.id}-a", metadata={"user": "bobby"})
    await post(cluster, "workflows", {**two_steps("bobby", ""), "key": f"{alice.id}-b"})
    await alice.result()
    answer = await cluster.app.client.jobs.erase(metadata=ALICE)
    assert (answer.jobs, reasons(answer)) == ([alice.id], ["possible_child"] * 2)
    assert all("user=bobby" in each.detail for each in answer.left)


@simulation()
async def test_a_debounced_call_keeps_its_caller(cluster: ObservedCluster) -> None:
    options: dict[str, Any] = {"key": "k", "on_conflict": "after", "delay": 5}

    @cluster.app.task()
    async def look(user: str) -> str:
        return user

    @cluster.app.task()
    async def parent(ctx: Context) -> str:
        return await ctx.call("look", look, "bobby", **options)

    await cluster.start_worker()
    caller = await parent.submit()
    await asyncio.sleep(1)
    child = await look.submit("alice", **options)
    assert await caller.result() == "alice"
    assert reasons(await cluster.app.client.jobs.erase([child.id])) == ["has_copy", "needed"]


async def removed_run(cluster: ObservedCluster, second_user: str) -> tuple[str, list[str]]:
    """Returns the ids of a workflow that the age limit has removed, and of its two jobs."""
    await start_with_echo(cluster)
    graph = two_steps("alice", "alice")
    graph["steps"][1]["metadata"] = {"user": second_user}
    flow = await post(cluster, "workflows", graph)
    await asyncio.sleep(70)
    assert not cluster.leader.raft.state.tables.workflows.by_id
    jobs = await cluster.app.client.jobs.list()
    return flow["id"], sorted((job.id for job in jobs.items), key=int)


@simulation(workflow_retention_days=MINUTE)
async def test_a_removed_run_is_erased_as_a_whole(cluster: ObservedCluster) -> None:
    client = cluster.app.client
    flow_id, job_ids = await removed_run(cluster, "alice")
    for _ in range(2):
        answer = await client.jobs.erase(job_ids[:1])
        assert reasons(answer) == ["has_copy", "needed"]
        assert f"workflows erase {flow_id}" in answer.left[0].detail
    answer = await client.workflows.erase([flow_id])
    assert (answer.complete, answer.jobs) == (True, job_ids)
    assert "alice" not in await everything(cluster)


@simulation(workflow_retention_days=MINUTE)
async def test_a_removed_run_spares_the_second_person(cluster: ObservedCluster) -> None:
    client = cluster.app.client
    flow_id, job_ids = await removed_run(cluster, "bobby")
    assert reasons(await client.workflows.erase([flow_id])) == ["shared", "shared"]
    assert (await client.jobs.erase(job_ids[:1])).jobs == job_ids[:1]
    answer = await client.workflows.erase([flow_id])
    assert answer.jobs == []
    assert "user=bobby" in answer.left[0].detail


@simulation(workflow_retention_days=MINUTE)
async def test_a_large_removed_run_is_erased_in_parts(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.erasures.decision.IDS_MAX", 1)
    _, job_ids = await removed_run(cluster, "alice")
    for job_id, left in zip(job_ids, (["has_copy"], []), strict=True):
        answer = await cluster.app.client.jobs.erase([job_id])
        assert (answer.jobs, reasons(answer)) == ([job_id], left)


async def test_a_file_that_the_store_still_lists_is_not_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erased_files, "run_in_thread", AsyncMock(side_effect=lambda work: work()))
    store = LargeOutputStore(f"file://{tmp_path}")
    gone, staying = (json.loads(store.put_payload(1, b"1"))["$stored"] for _ in range(2))
    remove = store.remove
    monkeypatch.setattr(store, "remove", lambda names: remove([gone.rpartition("/")[2]]) + 1)
    reports = []

    async def post(path: str, body: Any, kind: type) -> Any:
        if path == "files":
            return kind()
        reports.append((body.deleted, body.versioning or None))
        return kind([gone, staying])

    remover = ErasedFileRemover(Mock(), store)
    monkeypatch.setattr(remover, "_locks", AsyncMock())
    monkeypatch.setattr(remover, "_post", post)
    with pytest.raises(QuorateError, match="still has 1"):
        await remover.remove_pending()
    assert reports == [([], None), ([gone], "off")]
