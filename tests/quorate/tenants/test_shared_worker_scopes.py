"""On a shared worker, the submissions and keys of a tenant's job stay in that tenant."""

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from stored_tenant_keys import LISTEN

from quorate import ByKey, Client, Context, JobFailed, outside_tenant
from quorate.clients.job_tenant import TenantExecutor
from quorate.errors import NotFound
from tests.quorate.tenants.shared_worker_site import QUEUES, result, running


async def test_a_job_stays_in_the_tenant_wherever_it_could_run(tmp_path: Path) -> None:
    async with running(tmp_path) as site:

        async def queues(_: Context) -> list[str]:
            jobs = await asyncio.gather(
                site.where.submit(),
                site.where.submit(queue="billing"),
                site.where.submit(requires={"gpu": "yes"}),
                site.app.submit("foreign"),
                site.app.submit("foreign", queue="billing"),
            )
            return [(await each.job()).queue for each in jobs]

        expected = ["red.default", "red.billing", "red.default", "red.default", "red.billing"]
        assert await site.run(queues) == expected
        body = {"tasks": ["foreign"], "queues": ["default", "billing"], "speaks": []}
        await site.admin.transport.json("POST", "/v1/workers", body)
        assert await site.run(queues) == expected
        with pytest.raises(JobFailed, match="only inside"):
            await site.run(lambda _: result(site.where.submit(queue="blue.default")))


@pytest.mark.real
async def test_ids_and_threads(tmp_path: Path) -> None:
    async with running(tmp_path) as site:

        async def by_id(ctx: Context) -> Any:
            with outside_tenant():
                handle = await site.where.submit(queue="billing")
            return [await handle.result(), (await site.app.client.jobs.get(ctx.job_id)).queue]

        def submit() -> str:
            return site.where.submit_sync().result()

        assert await site.run(by_id) == ["billing", "red.default"]
        run_in = asyncio.get_running_loop().run_in_executor
        with TenantExecutor(1) as own, ThreadPoolExecutor(1) as foreign:
            for queue in ("red.default", "default", "blue.default"):
                assert await site.run(lambda _: run_in(own, submit), queue) == queue
            with pytest.raises(JobFailed, match="outside any job"):
                await site.run(lambda _: run_in(foreign, submit))


@pytest.mark.parametrize("policy", ["replace", "after", "reject"])
async def test_a_conflict_policy_spares_other_tenants(tmp_path: Path, policy: Any) -> None:
    async with running(tmp_path) as site:

        async def submit(_: Context) -> str:
            return (await site.app.submit("foreign", key="k", on_conflict=policy)).id

        ids = {await site.run(submit, queue) for queue in QUEUES[2:]}
        assert [(await site.admin.jobs.get(each)).status for each in ids] == ["pending"] * 3


async def test_equal_keys_of_two_tenants_stay_apart(tmp_path: Path) -> None:
    async with running(tmp_path) as site:

        async def use(_: Context) -> Any:
            messages = site.app.messages
            sent = await messages.submit_or_send(site.account.job(key="ann"), 1)
            assert (await messages.send(ByKey(site.account, "ann"), 2)).job_id == sent.job_id
            job = await site.where.submit(key="k")
            return [sent.job_id, job.id, await result(site.cached.submit())]

        queues = ["red.default", "blue.default"] * 2
        red, blue, *again = [await site.run(use, queue) for queue in queues]
        assert again == [red, blue] and {*red}.isdisjoint(blue)
        assert len({await site.workflow("k", queue) for queue in queues}) == 2


async def test_the_key_of_a_limited_rule_covers_only_its_queue(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        with outside_tenant():
            await site.admin.submit("foreign", key="k", queue="red.a")
            key = (await site.admin.access.create("b", role="worker", queues=["red.b"])).key
            rule = {"event": "e", "job": {"name": "foreign", "queue": "red.b", "key": "/k"}}
            async with Client(site.admin.transport.nodes, key=key) as limited:
                await limited.transport.json("PUT", "/v1/rules/r", rule)
            sent = await site.admin.transport.json("POST", "/v1/events/e", {"payload": {"k": "k"}})
        (started,) = sent["job_ids"]
        view = await site.admin.jobs.get(str(started))
    assert (view.unique_key, view.reason) == ("k", "no_worker")  # It waits behind no other job.


async def test_keys_count_per_queue_and_are_listed_after_they_expire(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        with outside_tenant():
            jobs = [await site.account.submit(key="k", queue=each) for each in ("red.a", "red.b")]
            assert jobs[0].id != jobs[1].id
            with pytest.raises(NotFound, match="name its queue"):
                await site.app.messages.send(ByKey("account", "k"), 1)

            await (job := await site.where.submit(key="k", key_ttl=0)).result(40)
            page = await site.app.client.jobs.list(name="where", key="k")
    assert [each.id for each in page.items] == [job.id]


async def test_a_stored_key_outside_the_tenant_gets_no_second_job(tmp_path: Path) -> None:
    """The archive is the folder that `stored_tenant_keys.py` has left."""
    shutil.unpack_archive(Path(__file__).with_name("tenant_keys.tar.xz"), tmp_path)
    key = (tmp_path / "key").read_text()
    async with running(tmp_path, key=key, advertise=LISTEN) as site:
        await site.admin.upgrade()
        with pytest.raises(JobFailed, match="before the upgrade"):
            await site.deposit("ann")
        queues = ["default", "red.default"]
        assert [await site.deposit("bob", queue) for queue in queues] == queues
