"""A job without a contract keeps its fields during a deploy, and an invalid job fails."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import make_dataclass
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

from quorate import JobFailed, Task, Worker
from quorate.testing import local_node
from tests.quorate.application.application_site import Site, site
from tests.quorate.application.contract_tasks import (
    PartialRefund,
    Refund,
    by_batch,
    by_days,
    by_order,
    declare,
    deploy,
    taking,
    with_carrier,
)

__all__ = ["site"]  # a fixture

BODY = {"order": 1, "cents": 5}


async def refunds(site: Site, *releases: str) -> tuple[Task[Any], Task[Any]]:
    old, new = (declare(site.app(), taking(kind)) for kind in (Refund, PartialRefund))
    for release in releases:
        await deploy(old if release == "v1" else new, release)
    return old, new


@pytest.mark.parametrize("releases", [(), ("v1", "v2")])
async def test_a_new_field_reaches_the_release_that_reads_it(site: Site, releases: Any) -> None:
    old, new = await refunds(site, *releases)
    await site.start(old.app, release="v1")
    await site.start(new.app, release="v2", slots=1)
    for job in await site.app(None).submit_many([("work", BODY)] * 20):
        assert await job.result(30) == BODY


@pytest.mark.parametrize("sender", ["step", "rule", "follow-up"])
@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_job_that_the_cluster_starts_keeps_a_field(
    site: Site, sender: str, is_removed: bool
) -> None:
    seen = []

    async def release(name: str, kind: Any) -> Any:
        app = site.app()
        flow = app.workflow("refund")

        @flow.task()
        async def body() -> Any:
            return BODY

        async def step(body: Any) -> None:
            seen.append(body)

        async def rule(event: str, body: Any) -> None:
            seen.append(body)

        step.__annotations__["body"] = rule.__annotations__["body"] = kind
        flow.task(after=body)(step)
        app.on("refund")(app.task("rule")(rule))
        follower, first = app.task("follower")(step), declare(app, by_days)
        await deploy(first, name)
        return app, flow, first, follower

    old, *_ = await release("v1", Refund)
    new, flow, first, follower = await release("v2", PartialRefund)
    if not is_removed:
        await site.start(old, release="v1")
    if sender == "step":
        await flow.submit()
    elif sender == "rule":
        await site.client.events.send("refund", BODY)
    else:
        await first.submit(on_success=follower.job(PartialRefund(1, 5)))
    await asyncio.sleep(3)
    if is_removed:
        await site.client.queues.pause("default")
        latest, *_ = await release("v3", Refund)
        await site.start(latest, release="v3")
    await site.start(new, release="v2")
    if is_removed:
        await site.client.queues.resume("default")
    await asyncio.sleep(3)
    assert seen == [PartialRefund(1, 5)]


async def test_a_rolled_back_release_gets_only_the_jobs_of_its_time(site: Site) -> None:
    old, new = await refunds(site, "v1", "v2")
    await site.client.queues.pause("default")
    before = await site.app(None).submit_many([("work", BODY)] * 8)
    await asyncio.sleep(1)
    await deploy(old, "v1")
    after = await site.app(None).submit_many([("work", BODY)] * 8)
    await site.start(old.app, release="v1", slots=20)
    await site.start(new.app, release="v2")
    await site.client.queues.resume("default")
    assert [await job.result(30) for job in before] == [BODY] * 8
    assert [await job.result(30) for job in after] == [{"order": 1}] * 8


async def test_a_field_is_recognized_by_its_whole_path(site: Site) -> None:
    def nesting(kind: Any) -> Task[Any]:
        body = make_dataclass("Body", [("refunds", dict[str, list[kind]])])
        return declare(site.app(), taking(body))

    await deploy(old := nesting(Refund), "v1")
    await deploy(nesting(PartialRefund), "v2")
    await site.start(old.app, release="v1")
    nested = await site.client.submit("work", {"refunds": {"a.b": [BODY]}})
    top_level = await site.client.submit("work", {"refunds": {}, "cents": 5})
    await top_level.result(10)
    await asyncio.sleep(3)
    assert await nested.status() == "pending"


async def test_a_field_that_no_release_reads_is_ignored(site: Site) -> None:
    old, _ = await refunds(site, "v1", "v2")
    await site.start(old.app, release="v1")
    job = await site.client.submit("work", {"order": 1, "extra": 2})
    assert await job.result(10) == {"order": 1}


async def test_a_webhook_still_runs_after_a_finished_rollback(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    old, _ = await refunds(site, "v1", "v2", "v1")
    await site.start(old.app, release="v1")
    assert await (await site.client.submit("work", BODY)).result(10) == {"order": 1}
    assert "value.cents" in caplog.text


@pytest.mark.parametrize("has_old_worker", [False, True])
async def test_an_invalid_payload_fails_after_a_compatible_change(
    site: Site, has_old_worker: bool
) -> None:
    old, new = await refunds(site, "v1", "v2")
    if has_old_worker:
        await site.start(old.app, release="v1")
    await site.start(new.app, release="v2")
    with pytest.raises(JobFailed):
        await (await site.client.submit("work", {"order": "junk"})).result(30)


async def test_a_job_waits_for_a_release_with_other_calls_until_it_is_retired(site: Site) -> None:
    await deploy(declare(site.app(), by_order), "v1")
    await deploy(new := declare(site.app(), with_carrier), "v2")
    await site.start(new.app, release="v2")
    job = await site.client.submit("work", 5)
    await asyncio.sleep(5)
    assert await job.status() == "pending"
    await site.client.apps.retire("shop", "v1")
    with pytest.raises(JobFailed):
        await job.result(30)


async def test_a_job_that_its_own_contract_refuses_fails(site: Site) -> None:
    valid = {5}

    def check(value: int) -> int:
        if value not in valid:
            raise ValueError("expired")
        return value

    task = declare(site.app(), taking(Annotated[int, AfterValidator(check)]))
    await deploy(task, "v1")
    await deploy(task, "v2")
    job = await task.submit(5)
    valid.clear()
    await site.start(task.app, release="v2")
    with pytest.raises(JobFailed, match="expired"):
        await job.result(10)


async def test_a_call_by_name_of_a_declared_task_keeps_its_argument(site: Site) -> None:
    old = declare(site.app(), by_days).app
    await site.start(declare(site.app(), by_batch).app)
    for job in [await old.submit("work", 365), *await old.submit_many([("work", 365)])]:
        assert await job.result(10) == by_batch(days=365)


@pytest.mark.parametrize("rolls_back", [False, True])
async def test_an_encrypted_job_waits_for_its_reader_until_a_rollback(rolls_back: bool) -> None:
    async with (
        local_node(encryption_key=f"{'ab' * 32} red={'cd' * 32}") as url,
        AsyncExitStack() as stack,
    ):
        site = Site(url, stack)
        access = site.app(None, (await site.client.access.init()).key).client.access
        key = (await access.create("red", "admin", tenant="red")).key
        await access.encrypt("red")
        old, new = (declare(site.app(key=key), taking(each)) for each in (Refund, PartialRefund))
        await deploy(old, "v1")
        await deploy(new, "v2")
        async with Worker(old.app, release="v1"):
            job = await old.app.client.submit("work", BODY)
            await asyncio.sleep(3)
            if rolls_back:
                await deploy(old, "v1")
                assert await job.result(30) == {"order": 1}
                return
            async with Worker(new.app, release="v2"):
                assert await job.result(10) == BODY
                await deploy(old, "v1")
                await old.submit(Refund(2), on_success=new.job(PartialRefund(3, 5)))
                await asyncio.sleep(3)
                done = (await old.app.client.jobs.list(status="completed")).items
                follow_up = max((each.job_id for each in done), key=int)
                assert await old.app.client.handle(follow_up).result(10) == {"order": 3, "cents": 5}
