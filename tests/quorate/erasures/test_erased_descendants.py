"""Tests that every source of work can name its person, and that erasures follow submissions."""

import asyncio
from argparse import ArgumentParser
from contextlib import suppress
from datetime import datetime
from typing import Any
from unittest import mock
from zoneinfo import ZoneInfo

import pytest
from erasure_stories import ALICE, everything, post, start_with_echo, two_steps
from msgspec import UNSET, Raw, json
from observed_nodes import ObservedCluster, simulation

from cluster.history.background_writer import HistoryReaders
from cluster.machine.stored.jobs.tables.notes import decode_notes
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.sending_job import NAMED_PARENTS
from cluster.services.erasures import job_search
from cluster.services.hooks.triggered_jobs import triggered_job_request
from cluster.services.jobs.submitting_job import with_parent
from quorate import Batch, Context, NonRetryable
from quorate.cli.triggered_job_options import add_triggered_job_flags, triggered_job_from_args
from quorate.errors import NotFound, ValidationError
from quorate.wire.erasures import NotErased
from quorate.wire.parent_jobs import PARENT_HEADER, RUNS_MAX
from quorate.wire.parsing.trace_ids import trace_seed_of


def kinds_and_reasons(listed: list[NotErased]) -> list[tuple[str, str]]:
    return [(each.kind, each.reason) for each in listed]


async def start_family(cluster: ObservedCluster) -> dict[str, str]:
    """Runs a job for each of two people. It submits a child, which submits a grandchild."""
    app = cluster.app

    @app.task()
    async def child(user: str) -> None:
        await app.submit("echo", f"grandchild of {user}")

    @app.task()
    async def parent(user: str) -> None:
        await child.submit(user)
        await post(
            cluster,
            "workflows",
            {"name": "w", "steps": [{"id": "a", "name": "echo", "payload": user}]},
        )
        await child.submit("carol", metadata={"user": "carol"})

    await start_with_echo(cluster)
    users = ("alice", "bobby")
    jobs = await asyncio.gather(*(parent.submit(each, metadata={"user": each}) for each in users))
    await asyncio.sleep(5)
    return {user: job.id for user, job in zip(users, jobs, strict=True)}


@pytest.mark.parametrize("fails", [False, True])
@simulation()
async def test_an_erasure_leaves_no_types(cluster: ObservedCluster, fails: bool) -> None:
    at = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))

    @cluster.app.task()
    async def visit(ctx: Context, when):
        ctx.checkpoint(when)
        await ctx.publish("when", await ctx.run("when", lambda: when))
        await ctx.receive("next", timeout="1h")
        if fails:
            raise NonRetryable("closed")
        return when

    await cluster.start_worker()
    job = await visit.submit(at, metadata=ALICE)
    await job.send(at)
    await job.wait()
    assert "Paris" in await everything(cluster)
    assert (await cluster.app.client.jobs.erase(metadata=ALICE)).complete
    assert "Paris" not in await everything(cluster)


@pytest.mark.parametrize("parent_goes_first", [False, True])
@pytest.mark.parametrize("by_id", [False, True])
@simulation(nodes=3)
async def test_descendants_are_listed_and_erased_on_request(
    cluster: ObservedCluster, by_id: bool, parent_goes_first: bool
) -> None:
    ids = await start_family(cluster)
    jobs = cluster.app.client.jobs
    before = await everything(cluster)
    selection: dict[str, Any] = {"ids": [ids["alice"]]} if by_id else {"metadata": ALICE}
    first = await jobs.erase(**selection, dry_run=not parent_goes_first)
    assert (first.complete, first.jobs, first.related) == (False, [ids["alice"]], [])
    descendants = [("job", "descendant")] * 3 + [("workflow", "descendant")]
    shared = [("job", "shared")] * (1 + by_id)  # By id, the child of Carol's job is listed too.
    assert sorted(kinds_and_reasons(first.left)) == sorted([*descendants, *shared])
    assert (await jobs.erase(**selection, dry_run=True)).left == first.left
    kept = await jobs.erase(**selection, keep_descendants=True, dry_run=not parent_goes_first)
    assert (kept.complete, kept.related) == (True, first.left)
    assert "grandchild of alice" in await everything(cluster)
    answer = await jobs.erase(**selection, descendants=True)
    assert [each.reason for each in answer.left] == ["shared"] * len(shared)
    after = await everything(cluster)
    assert "alice" not in after
    for other in ("bobby", "carol"):
        assert after.count(other) == before.count(other) > 0


@pytest.mark.parametrize("decision", ["descendants", "keep_descendants"])
@simulation()
async def test_the_descendants_of_a_workflow_need_a_decision(
    cluster: ObservedCluster, decision: str
) -> None:
    @cluster.app.task(name="order")
    async def order() -> None:
        await cluster.app.submit("echo", "mail for alice")

    await start_with_echo(cluster)
    steps = [{"id": "a", "name": "order", "metadata": ALICE}]
    await post(cluster, "workflows", {"name": "w", "steps": steps})
    await asyncio.sleep(5)
    erase = cluster.app.client.workflows.erase
    answer = await erase(metadata=ALICE, dry_run=True)
    assert kinds_and_reasons(answer.left) == [("job", "descendant")]
    with pytest.raises(ValidationError, match="not both"):
        await erase(metadata=ALICE, descendants=True, keep_descendants=True)
    assert (await erase(metadata=ALICE, **{decision: True})).complete
    assert ("mail for alice" in await everything(cluster)) == (decision == "keep_descendants")


@pytest.mark.parametrize("by_id", [False, True])
@pytest.mark.parametrize("is_workflow", [False, True])
@simulation()
async def test_work_with_a_shared_key_stays_with_its_descendants(
    cluster: ObservedCluster, is_workflow: bool, by_id: bool
) -> None:
    app = cluster.app

    @app.task(name="flush")
    async def flush() -> None:
        await app.submit("echo", "mail for bobby")

    @app.task()
    async def order(ctx: Context) -> None:
        await app.submit("echo", "receipt for alice", key=f"{ctx.job_id}/receipt")
        if is_workflow:
            steps = [{"id": "a", "name": "flush"}]
            await post(cluster, "workflows", {"name": "w", "key": "flush", "steps": steps})
        else:
            await flush.submit(key="flush")

    await start_with_echo(cluster)
    job = await order.submit(metadata=ALICE)
    await asyncio.sleep(5)
    selection: dict[str, Any] = {"ids": [job.id]} if by_id else {"metadata": ALICE}
    for erased in (2, 0):
        answer = await app.client.jobs.erase(**selection, descendants=True)
        assert len(answer.jobs) == erased
        assert [each.reason for each in answer.left] == ["shared"] * 2
    assert "mail for bobby" in await everything(cluster)
    erase = app.client.workflows.erase if is_workflow else app.client.jobs.erase
    assert (await erase([answer.left[0].id], descendants=True)).complete
    assert "mail for bobby" not in await everything(cluster)


@pytest.mark.parametrize("sharing", ["key", "cache", "own key", "own metadata"])
@simulation()
async def test_the_descendants_of_a_shared_call_stay(
    cluster: ObservedCluster, sharing: str
) -> None:
    app = cluster.app

    @app.task()
    async def send() -> None:
        await app.submit("echo", "indirect mail")

    @app.task(cache="1h" if sharing == "cache" else None)
    async def flush(ctx: Context) -> None:
        await app.submit("echo", "direct mail")
        await ctx.call("inheriting", send)
        with ctx.inheriting(metadata=False):
            await ctx.call("unmarked", send)

    @app.task()
    async def order(ctx: Context) -> None:
        options: dict[str, Any] = {
            "key": {"key": "flush"},
            "cache": {},
            "own key": {"key": f"{ctx.job_id}/flush"},
            "own metadata": {"key": "flush", "metadata": ALICE},
        }
        await ctx.call("flush", flush, **options[sharing])

    await start_with_echo(cluster)
    await order.submit(metadata=ALICE)
    await asyncio.sleep(5)
    assert len((await app.client.jobs.erase(metadata=ALICE, dry_run=True)).jobs) == 4
    kept = 0 if sharing.startswith("own") else 3
    for _ in range(2):  # The second erasure no longer finds the parents.
        answer = await app.client.jobs.erase(metadata=ALICE, descendants=True)
        assert [each.reason for each in answer.left] == ["shared"] * kept
        assert len((await app.client.jobs.list()).items) == kept


@pytest.mark.parametrize("key", [None, "shared"])
@pytest.mark.parametrize("way", ["call", "undo", "on_success", "on_failure"])
@simulation()
async def test_the_jobs_of_a_function_pass_its_ancestry_on(
    cluster: ObservedCluster, way: str, key: str | None
) -> None:
    app = cluster.app

    @app.task(name="notify")
    async def notify(job: Any = None) -> None:
        await app.submit("echo", "fail for alice")

    @app.task()
    async def book() -> None:
        if way == "on_failure":
            raise NonRetryable("no room")

    if way == "undo":

        @book.undo
        async def release() -> None:
            await app.submit("echo", "fail for alice")

    @app.task()
    async def function(ctx: Context) -> None:
        if way == "call":
            await ctx.call("a", notify, key=key)
        elif way == "undo":
            await ctx.call("a", book, key=key)
        else:
            await ctx.call("a", book, key=key, **{way: notify})
        raise NonRetryable("undo the calls")

    @app.task()
    async def order() -> None:
        await function.submit()

    await start_with_echo(cluster)
    await order.submit(metadata=ALICE)
    await asyncio.sleep(10)
    jobs = app.client.jobs
    others = [each.id for each in (await jobs.list()).items if each.name != "echo"]
    assert (await jobs.erase(others, keep_descendants=True)).complete
    assert "fail for alice" in await everything(cluster)
    answer = await jobs.erase(metadata=ALICE, descendants=True)
    is_shared = key is not None
    assert [each.reason for each in answer.left] == ["shared"] * is_shared
    assert ("fail for alice" in await everything(cluster)) == is_shared


@simulation()
async def test_the_descendants_of_an_unmarked_step_are_found_without_the_step(
    cluster: ObservedCluster,
) -> None:
    app = cluster.app

    @app.task(name="notify")
    async def notify(text: str) -> None:
        await app.submit("echo", f"fail for {text}")

    await start_with_echo(cluster)
    request = two_steps("alice", "alice")
    request["steps"][1]["name"] = "notify"
    flow = await post(cluster, "workflows", request)
    await asyncio.sleep(5)
    assert (await app.client.jobs.erase(metadata=ALICE, keep_descendants=True)).complete
    by_id = await app.client.workflows.erase([flow["id"]], descendants=True)
    assert [each.reason for each in by_id.left] == ["shared"]
    assert (await app.client.jobs.erase(metadata=ALICE, descendants=True)).complete
    assert "alice" not in await everything(cluster)


@simulation()
async def test_a_key_cannot_name_a_parent_that_it_does_not_see(cluster: ObservedCluster) -> None:
    job = await cluster.app.submit("later", queue="red")
    tag = trace_seed_of(cluster.leader.raft.consensus.cluster_id)
    named = NAMED_PARENTS.set(f"{tag} {job.id}")
    for queue, parent in (("red", int(job.id)), ("blue", 0)):
        token = PRINCIPAL.set(PRINCIPAL.get()._replace(queues=frozenset([queue])))
        assert decode_notes(with_parent(cluster.leader.parts, b"")).parent == parent
        PRINCIPAL.reset(token)
    NAMED_PARENTS.reset(named)


@simulation()
async def test_more_generations_need_no_more_scans(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = cluster.app

    @app.task(name="poll")
    async def poll(ctx: Context, left: int) -> None:
        if not left:
            await app.submit("echo", "fail at the end")
        elif left % 2:
            await poll.submit(left - 1)
        else:
            steps = [{"id": "a", "name": "poll", "payload": left - 1}]
            await post(cluster, "workflows", {"name": "w", "steps": steps})

    def counted(*arguments: Any) -> Any:
        scans[-1] += 1
        return scan(*arguments)

    await start_with_echo(cluster)
    scans: list[int] = []
    scan = job_search._ids_in_state
    monkeypatch.setattr(job_search, "_ids_in_state", counted)
    for count in (20, 40):
        await poll.submit(count, metadata={"user": str(count)})
        await asyncio.sleep(30)
        scans.append(0)
        answer = await app.client.jobs.erase(metadata={"user": str(count)}, descendants=True)
        assert (len(answer.jobs), len(answer.workflows)) == (count + 2, count // 2)
    assert scans[0] == scans[1]


@simulation()
async def test_jobs_that_share_a_batch_name_their_own_parents(cluster: ObservedCluster) -> None:
    app = cluster.app
    count = 2 * RUNS_MAX
    all_run = asyncio.Barrier(count)

    @app.task()
    async def parent(ctx: Context) -> None:
        await all_run.wait()
        with suppress(ValidationError):  # Some requests are repeated without their invalid jobs.
            tags = [" "] * (int(ctx.job_id) == 7)
            await app.submit("later", ctx.job_id, queue="unserved", tags=tags)

    await cluster.start_worker(slots=count)
    for job in await asyncio.gather(*(parent.submit() for _ in range(count))):
        await job.result()
    children = (await app.client.jobs.list(queue="unserved", limit=500)).items
    assert len(children) == count - 1
    assert all(each.parent_job_id == each.payload for each in children)
    patched = await app.client.transport.json(
        "PATCH", f"/v1/jobs/{children[0].id}", {"metadata": ALICE}
    )
    assert patched["parent_job_id"] == children[0].payload


@simulation()
async def test_a_duplicate_and_another_clusters_job_record_no_parent(
    cluster: ObservedCluster,
) -> None:
    app = cluster.app

    @app.task()
    async def parent() -> str:
        return (await app.submit("later", queue="unserved", key="k")).id

    await cluster.start_worker()
    existing = await app.submit("later", queue="unserved", key="k")
    job = await parent.submit()
    assert await job.result() == existing.id
    assert (await app.client.jobs.get(existing.id)).parent_job_id is UNSET
    for value in (f"{'f' * 16} {job.id}", "nonsense", "1 *"):
        answer = await app.client.transport.request(
            "POST", "/v1/jobs", b'{"name":"t"}', headers={PARENT_HEADER: value}
        )
        assert b"parent_job_id" not in answer.body


@simulation()
async def test_rules_and_templates_take_metadata_from_a_field(cluster: ObservedCluster) -> None:
    app = cluster.app
    flow = app.workflow("welcome")

    @flow.task()
    async def greet(event: str, body: Any) -> None: ...

    @app.on("signup", metadata_from={"user": "/customer/id"})
    @app.task()
    async def note(event: str, body: Any) -> None: ...

    app.on("signup", metadata_from={"user": "/customer/id"})(flow)
    await start_with_echo(cluster)
    for customer in ({"id": 42, "mail": "alice"}, {"id": "43", "mail": "bobby"}, {}):
        await app.client.events.send("signup", {"customer": customer}, ttl=0)
    job = {"name": "echo", "payload": "alice", "metadata": {"user": {"$param": "user"}}}
    for kind, value in (("string", "42"), ("integer", 42)):
        template = {"parameters": {"user": {"type": kind}}, "job": job}
        await app.client.transport.json("PUT", f"/v1/templates/{kind}", template)
        await post(cluster, f"templates/{kind}/submit", {"parameters": {"user": value}})
    await asyncio.sleep(5)
    answer = await app.client.jobs.erase(metadata={"user": "42"})
    assert (answer.complete, len(answer.jobs), len(answer.workflows)) == (True, 5, 1)
    left = await everything(cluster)
    assert "bobby" in left
    assert "alice" not in str((await app.client.jobs.list(limit=500)).items)


@simulation()
async def test_matching_schedules_are_left(cluster: ObservedCluster) -> None:
    yearly = {"schedule": "0 0 1 1 *"}
    for user in ("alice", "bobby"):
        job = {"name": "t", "metadata": {"user": user}}
        await post(cluster, "schedules", {"id": f"job-{user}", **job, **yearly})
        flow = two_steps(user, user)
        await post(cluster, "schedules", {"id": f"flow-{user}", "workflow": flow, **yearly})
    answer = await cluster.app.client.jobs.erase(metadata=ALICE, keep_descendants=True)
    assert not answer.complete
    assert {(each.kind, each.id) for each in answer.left} == {
        ("schedule", "job-alice"),
        ("schedule", "flow-alice"),
    }


@simulation()
async def test_a_rerun_with_another_graph_keeps_the_metadata(cluster: ObservedCluster) -> None:
    flow = cluster.app.workflow("w")

    @flow.task()
    async def first(text: str) -> str:
        return text

    await start_with_echo(cluster)
    run = await flow.submit("text", metadata=ALICE)
    await run.result()
    added = {"id": "added", "name": "echo", "payload": "x", "metadata": {"own": "1"}}
    await run.rerun("first", graph=[*flow.definition({"text": "new"}), added])
    await run.wait()
    jobs = (await cluster.app.client.jobs.list()).items
    assert sorted(len(each.metadata or ()) for each in jobs) == [1, 1, 2]
    assert all(each.metadata["user"] == "alice" for each in jobs)


@simulation()
async def test_the_result_of_an_erased_workflow_is_an_error(cluster: ObservedCluster) -> None:
    flow = cluster.app.workflow("w")

    @flow.task()
    async def check() -> bool:
        return True

    await cluster.start_worker()
    assert await (await flow.submit(key="k", metadata=ALICE)).result() is True
    assert (await cluster.app.client.jobs.erase(metadata=ALICE)).complete
    with pytest.raises(NotFound):
        await (await flow.submit(key="k")).result()


@simulation()
async def test_the_error_of_an_earlier_attempt_is_found(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def flaky(ctx: Context) -> None:
        await asyncio.sleep(1)
        if ctx.attempt == 1:
            raise NonRetryable("alice is unknown")

    await start_with_echo(cluster)
    jobs = cluster.app.client.jobs
    job = await flaky.submit(metadata=ALICE)
    skipped = await post(cluster, "jobs", {"name": "echo", "depends_on": [job.id]})
    await asyncio.sleep(30)
    await post(cluster, f"jobs/{job.id}/retry", {})
    await asyncio.sleep(30)
    assert (await jobs.get(job.id)).status == "completed"
    assert "alice" in (await jobs.get(skipped["id"])).error_message
    answer = await jobs.erase(metadata=ALICE)
    assert {each.id: each.reason for each in answer.left}[skipped["id"]] == "has_copy"


@simulation()
async def test_the_follow_up_of_a_scheduled_workflow_is_erased(cluster: ObservedCluster) -> None:
    await start_with_echo(cluster)
    schedule = {
        "id": "s",
        "schedule": "0 0 1 1 *",
        "workflow": two_steps("alice", "fail for alice"),
        "on_failure": {"name": "echo"},
    }
    await post(cluster, "schedules", schedule)
    await post(cluster, "schedules/s/trigger", {})
    await asyncio.sleep(60)
    jobs = cluster.app.client.jobs
    assert any(
        "alice" in str(each.payload) and not each.metadata for each in (await jobs.list()).items
    )
    assert kinds_and_reasons((await jobs.erase(metadata=ALICE)).left) == [("schedule", "matches")]
    assert "alice" not in str((await jobs.list()).items)


@simulation()
async def test_a_batch_function_is_nobodys_parent(cluster: ObservedCluster) -> None:
    app = cluster.app

    @app.task(batch=Batch(size=2))
    async def greet(users: list[str]) -> None:
        await app.submit("later", users, queue="unserved")

    await cluster.start_worker()
    for job in await asyncio.gather(greet.submit("alice"), greet.submit("bobby")):
        await job.result()
    (child,) = (await app.client.jobs.list(queue="unserved")).items
    assert child.parent_job_id is UNSET


def test_a_hook_takes_metadata_from_its_body() -> None:
    parser = ArgumentParser()
    parser.add_argument("task")
    add_triggered_job_flags(parser, "hook")
    job = triggered_job_from_args(parser.parse_args(["t", "--metadata-from", "user=customer"]))
    definition = json.encode({"name": job.name, "metadata_from": job.metadata_from})
    request = triggered_job_request(definition, "paid", Raw(b'{"customer": 42}'), "hook:h")
    assert request.metadata == {"user": "42"}


@pytest.mark.parametrize("are_parents_gone", [False, True])
@pytest.mark.parametrize("way", ["undo", "on_success"])
@simulation()
async def test_work_below_a_calls_callback_belongs_to_the_person_of_that_call(
    cluster: ObservedCluster, way: str, are_parents_gone: bool
) -> None:
    app = cluster.app
    bob = dict.fromkeys(ALICE, "bob")

    @app.task(name="notify")
    async def notify(job: Any = None) -> None:
        await app.submit("echo", "fail for bob")

    @app.task()
    async def pay() -> None: ...

    if way == "undo":

        @pay.undo
        async def refund() -> None:
            await app.submit("echo", "fail for bob")

    @app.task()
    async def order(ctx: Context) -> None:
        await ctx.call("pay", pay, metadata=bob, **({} if way == "undo" else {way: notify}))
        raise NonRetryable("undo the call")

    await start_with_echo(cluster)
    await order.submit(metadata=ALICE)
    await asyncio.sleep(10)
    jobs = app.client.jobs
    if are_parents_gone:
        await jobs.erase([each.id for each in (await jobs.list()).items if each.name != "echo"])
    await jobs.erase(metadata=ALICE, descendants=True)
    assert "fail for bob" in await everything(cluster)
    assert (await jobs.erase(metadata=bob, descendants=True)).complete
    assert "fail for bob" not in await everything(cluster)


@pytest.mark.parametrize("caller", [None, ALICE])
@pytest.mark.parametrize("call", ["own", "shared key", "another person"])
@pytest.mark.parametrize("way", ["undo", "on_success"])
@simulation()
async def test_an_erasure_by_id_leaves_the_work_below_calls_for_others(
    cluster: ObservedCluster, way: str, call: str, caller: dict[str, str] | None
) -> None:
    app = cluster.app
    options: Any = {
        "own": {},
        "shared key": {"key": "flush"},
        "another person": {"metadata": dict.fromkeys(ALICE, "bob")},
    }[call]

    @app.task(name="notify")
    async def notify(job: Any = None) -> None:
        await app.submit("echo", "the mail")

    @app.task()
    async def pay() -> None: ...

    if way == "undo":

        @pay.undo
        async def refund() -> None:
            await app.submit("echo", "the mail")

    @app.task()
    async def order(ctx: Context) -> None:
        await ctx.call("pay", pay, **options, **({} if way == "undo" else {way: notify}))
        raise NonRetryable("undo the call")

    await start_with_echo(cluster)
    job = await order.submit(metadata=caller)
    await asyncio.sleep(10)
    (mail,) = (await app.client.jobs.list(name="echo")).items
    answer = await app.client.jobs.erase([job.id], descendants=True)
    assert (mail.id in answer.jobs) == (call == "own")
    assert (mail.id in [each.id for each in answer.left]) == (call != "own")


@simulation()
async def test_an_erasure_lists_work_that_may_descend_through_a_missing_job(
    cluster: ObservedCluster,
) -> None:
    @cluster.app.task()
    async def relay(depth: int) -> None:
        if depth:
            await relay.submit(depth - 1)

    await cluster.start_worker()
    await relay.submit(3)
    await asyncio.sleep(5)
    jobs = cluster.app.client.jobs
    last, missing, named, _ = [each.id for each in (await jobs.list()).items]
    await jobs.erase([missing], keep_descendants=True)
    answer = await jobs.erase([named], descendants=True)
    assert (answer.jobs, [each.id for each in answer.left]) == ([named], [last])


@simulation(nodes=1)
async def test_many_descendants_share_their_reads_of_the_history(cluster: ObservedCluster) -> None:
    app = cluster.app

    @app.task()
    async def child(number: int) -> None:
        if number == 250:
            await app.submit("echo", "grandchild")

    @app.task()
    async def parent() -> None:
        await child.submit_many(range(300))

    await start_with_echo(cluster)
    job = await parent.submit()
    await asyncio.sleep(5)
    with mock.patch.object(
        HistoryReaders, "_run", autospec=True, side_effect=HistoryReaders._run
    ) as read:
        answer = await app.client.jobs.erase([job.id], descendants=True)
    assert (answer.complete, len(answer.jobs)) == (True, 302)
    assert 0 < read.call_count < 100
