"""Without strict mode, names and keys mean what they meant in release 0.2.0, at every feature
level. Only equal keys of two tenants are kept apart."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from shared_worker_site import Site, result, running, send_as_release_030

from cluster.node import Node
from quorate import ByKey, Client, Context, JobFailed, Scheduler, Worker, outside_tenant
from quorate.clients import one_time_warnings
from quorate.errors import NotFound
from quorate.wire.tenants import Quotas

Log = pytest.LogCaptureFixture
TENANTS = ("red.default", "blue.default")


@pytest.fixture(params=[Node.highest_level, pytest.param(12, marks=pytest.mark.slow)])
async def site(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncIterator[Site]:
    monkeypatch.setattr(one_time_warnings, "_warned", set())
    async with (
        running(tmp_path, feature_level_max=request.param) as site,
        Worker(site.app, queues=["*"], grace=0),
    ):
        yield site


@pytest.mark.slow
async def test_a_paused_queue_holds_what_a_tenants_job_submits(site: Site, caplog: Log) -> None:
    await site.admin.queues.pause("billing")

    async def submit(_: Context) -> Any:
        job = await (await site.where.submit(queue="billing")).job()
        return [job.queue, job.reason]

    for queue in TENANTS:
        assert await site.run(submit, queue) == ["billing", "queue_paused"]
    assert caplog.text.count("submits to a queue without a tenant") == 1
    assert await site.run(lambda _: result(site.where.submit())) == "default"


async def test_the_tenants_quotas_do_not_apply(site: Site) -> None:
    await site.admin.access.set_quotas("red", Quotas(jobs=1, submissions_per_minute=1))

    async def flood(ctx: Context) -> None:
        for queue in ("billing", ctx.queue) * 2:
            await site.where.submit(queue=queue, delay=600)

    await site.run(flood)


@pytest.mark.slow
async def test_events_locks_and_schedules_keep_their_names(site: Site) -> None:
    inside = await site.admin.submit("listen", queue="red.default")
    outside = await site.admin.submit("listen", delay=60)  # It begins to wait after the event.
    for name in ("up", "red.up"):
        queue = "red.default" if "." in name else "default"
        await site.admin.schedules.put(name, "where", schedule="0 2 29 2 *", queue=queue)

    async def use(_: Context) -> Any:
        await site.app.client.events.send("paid", 1)
        async with site.app.lock("db"):
            locks = [each.name for each in await site.app.client.locks.list()]
        return [locks, (await site.app.client.schedules.get("up")).id]

    assert await site.run(use) == [["db"], "up"]
    assert await outside.result(100) == 1
    assert not (await inside.job()).finished


async def test_work_without_a_tenant_is_shared(site: Site) -> None:
    send = site.app.messages.send
    account = await site.account.submit(key="ledger")
    job, flow = await site.where.submit(key="k"), await site.workflow("k", "default")

    async def reach(ctx: Context) -> Any:
        by_key = await send(ByKey(site.account, "ledger"), 1, idempotency_key="once")
        by_job = await site.app.messages.submit_or_send(site.account.job(key="ledger"), 2)
        return [by_key.id, by_job.job_id, (await site.where.submit(key="k")).id]

    found = [await site.run(reach, queue) for queue in (*TENANTS, "default")]
    assert found == [[found[0][0], account.id, job.id]] * 3
    assert {await site.workflow("k", queue) for queue in TENANTS} == {flow}


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("in_tenant", [False, True])
async def test_equal_keys_of_two_tenants_stay_apart(site: Site, in_tenant: bool) -> None:
    async def use(ctx: Context) -> Any:
        queue, messages = ctx.queue if in_tenant else "default", site.app.messages
        account = site.account.job(key="ann", queue=queue)
        sent = await messages.submit_or_send(account, 1, idempotency_key="first")
        by_key = await messages.send(ByKey(site.account, "ann"), 2, idempotency_key="second")
        assert by_key.job_id == sent.job_id
        await (job := await site.where.submit(key="k", queue=queue)).result(40)
        (listed,) = (await site.app.client.jobs.list(name="where", key="k")).items
        assert listed.id == job.id
        return [
            sent.job_id,
            f"m{sent.id}",
            f"m{by_key.id}",
            job.id,
            await result(site.cached.submit(queue=queue)),
        ]

    red, blue, *again = [await site.run(use, queue) for queue in TENANTS * 2]
    assert again == [red, blue] and {*red}.isdisjoint(blue)
    assert len({await site.workflow("k", queue) for queue in TENANTS * 2}) == 2
    with pytest.raises(JobFailed, match="No live job"):
        await site.run(lambda _: site.app.messages.send(ByKey(site.account, "ann"), 3), "green.x")


async def test_a_job_does_not_get_a_finished_job_in_another_tenants_queue(site: Site) -> None:
    await (job := await site.where.submit(key="k", queue="red.default")).result(40)

    async def submit(_: Context) -> str:
        return (await site.where.submit(key="k")).id

    assert await site.run(submit, "blue.default") != job.id == await site.run(submit)


async def test_jobs_and_mailboxes_that_release_030_has_moved_are_found(site: Site) -> None:
    async def submit(_: Context) -> str:
        return (await site.where.submit(key="k")).id

    with pytest.MonkeyPatch.context() as patch:
        send_as_release_030(patch)
        job_id = await site.run(submit)
        assert await site.deposit("ann") == "red.default"
    assert await site.run(submit) == job_id
    assert [await site.deposit("ann", queue) for queue in TENANTS] == ["red.default", "default"]


@pytest.mark.slow
async def test_a_key_of_a_caller_without_a_tenant_covers_all_queues_of_one_tenant(
    site: Site,
) -> None:
    async def submit(queue: str, key: str = "k", client: Client = site.admin) -> str:
        return (await client.submit("foreign", key=key, queue=queue)).id

    first = await submit("red.a")
    assert await submit("red.b") == first != await submit("blue.a")
    await site.admin.jobs.cancel(first)
    assert await submit("red.c") == first
    assert first in [job.id for job in (await site.admin.jobs.list(name="foreign", key="k")).items]

    account = await site.account.submit(key="ann", queue="red.a")
    assert (await site.app.messages.send(ByKey(site.account, "ann"), 1)).job_id == account.id

    key = (await site.admin.access.create("own", role="submitter", tenant="red")).key
    async with Client(site.admin.transport.nodes, key=key) as own:
        assert await submit("a", "own", own) != await submit("red.b", "own")
        await own.submit("account", key="bob")
    with pytest.raises(NotFound):
        await site.app.messages.send(ByKey(site.account, "bob"), 1)


async def test_the_key_of_a_limited_rule_covers_only_its_queue(site: Site) -> None:
    await site.admin.submit("foreign", key="k", queue="red.a")
    key = (await site.admin.access.create("b", role="worker", queues=["red.b"])).key
    rule = {"event": "e", "job": {"name": "foreign", "queue": "red.b", "key": "/k"}}
    async with Client(site.admin.transport.nodes, key=key) as limited:
        await limited.transport.json("PUT", "/v1/rules/r", rule)
    sent = await site.admin.transport.json("POST", "/v1/events/e", {"payload": {"k": "k"}})
    (started,) = sent["job_ids"]
    view = await site.admin.jobs.get(str(started))
    assert (view.unique_key, view.reason) == ("k", "no_worker")  # It waits behind no other job.


async def test_strict_keys_count_per_queue_and_are_listed_after_they_expire(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as site, AsyncExitStack() as stack:
        stack.enter_context(outside_tenant())
        strict = Scheduler(site.admin.transport.nodes, key=site.app.key, strict=True)
        stack.push_async_callback(strict.close)
        jobs = [await strict.submit("account", key="k", queue=q) for q in ("red.a", "red.b")]
        assert jobs[0].id != jobs[1].id
        with pytest.raises(NotFound, match="name its queue"):
            await strict.messages.send(ByKey("account", "k"), 1)

        await (job := await site.where.submit(key="k", key_ttl=0)).result(40)
        for app, found in ((site.app, []), (strict, [job.id])):
            page = await app.client.jobs.list(name="where", key="k")
            assert [each.id for each in page.items] == found
