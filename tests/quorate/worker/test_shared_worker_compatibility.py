"""Shared workers with QUORATE_BEHAVE_AS=0.3.0 keep that release's meaning, and strict is loud."""

from __future__ import annotations

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from shared_worker_site import QUEUES, result, running

from quorate import ByKey, Context, JobFailed, Worker, outside_tenant
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.clients import one_time_warnings
from quorate.clients.job_tenant import TenantExecutor
from quorate.errors import Conflict
from quorate.testing import free_port
from quorate.wire.cluster import TENANT_HEADER
from quorate.wire.cluster_identity import SENDER_HEADER
from quorate.wire.compatibility import BEHAVE_AS

Log = pytest.LogCaptureFixture


@pytest.fixture(autouse=True)
def fresh_worker_of_030(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(one_time_warnings, "_warned", set())
    monkeypatch.setenv(BEHAVE_AS, "0.3.0")


async def test_locks_queues_and_events_without_a_tenant_still_work(
    tmp_path: Path, caplog: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as site:

        async def enter(_: Context) -> None:
            async with site.app.lock("db", wait=0):
                pass

        async def locks_of_child(_: Context) -> Any:
            return (await (await site.where.submit(locks=["db"])).job()).reason

        async with site.app.lock("db"):
            with pytest.raises(JobFailed, match="the lock is taken"):
                await site.run(enter)
            assert await site.run(locks_of_child) == "locks"
        await site.run(enter)
        assert "uses locks outside its tenant" in caplog.text

        for queue in ("billing", "billing", "blue.default"):
            assert await site.run(lambda _, q=queue: result(site.where.submit(queue=q))) == queue
        assert caplog.text.count("The job goes to 'billing'") == 1
        red, blue, again = [
            await site.run(lambda _: result(site.cached.submit(queue="billing")), f"{name}.default")
            for name in ("red", "blue", "red")
        ]
        assert red == again != blue
        assert await site.run(lambda _: result(site.where.submit()), "green.mail") == "default"
        assert await site.deposit("ann", "green.mail") == "default"

        monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=0.01))
        listener = await site.admin.submit("listen")
        while not (await listener.job()).attempt or await listener.status() != "pending":
            await site.admin.jobs.get(listener.id, wait=0.1)
        await site.run(lambda _: site.app.client.events.send("paid", 1))
        assert await listener.result(40) == 1


async def test_one_request_may_use_queues_inside_and_outside_the_tenant(tmp_path: Path) -> None:
    async with running(tmp_path) as site:

        async def batch(_: Context) -> Any:
            queues = ("default", "billing", "default")
            return await asyncio.gather(*(result(site.where.submit(queue=q)) for q in queues))

        async def workflow(_: Context) -> Any:
            steps = [
                {"id": "w", "wait_for": {"seconds": 0.01}},
                {"id": "a", "name": "where", "after": ["w"], "payload": {}},
                {"id": "b", "name": "where", "queue": "billing", "after": ["a"]},
            ]
            ask = site.app.client.transport.json
            flow = await ask("POST", "/v1/workflows", {"name": "f", "steps": steps})
            flow = await ask("GET", f"/v1/workflows/{flow['id']}", params={"wait": 9})
            return [step["output"] for step in flow["steps"][1:]]

        assert await site.run(batch) == ["red.default", "billing", "red.default"]
        assert await site.run(workflow) == ["red.default", "billing"]


@pytest.mark.slow
async def test_only_keys_from_before_the_upgrade_lead_outside(tmp_path: Path, caplog: Log) -> None:
    address = f"127.0.0.1:{free_port()}"
    node: dict[str, Any] = {"listen": address, "peers": (address,)}
    async with running(tmp_path, feature_level_max=12, **node) as site:
        assert await site.deposit("ann", "default") == await site.deposit("ann") == "default"
        for queue in ("red.default", "blue.default"):
            assert await site.deposit("eve", queue) == queue
        old_flow = await site.workflow("old", "default")
    async with running(tmp_path, key=site.app.key, **node) as site:
        await site.admin.transport.json("POST", "/v1/cluster/upgrade", {})
        assert await site.deposit("ann") == "default"
        assert await site.workflow("old", "red.default") == old_flow
        assert "before the upgrade" in caplog.text
        queues = ["default", "red.default", "blue.default"]
        assert [await site.deposit("bob", queue) for queue in queues] == queues
        assert len({await site.workflow("new", queue) for queue in queues * 2}) == 3
        for key, queue in (("ann", "default"), ("bob", "red.default"), ("eve", "red.default")):
            by_key = ByKey(site.account, key)
            assert await site.run(lambda _, to=by_key: site.app.messages.request(to)) == queue
    async with running(tmp_path, key=site.app.key, strict=True, **node) as site:
        with pytest.raises(JobFailed, match="before the upgrade"):
            await site.deposit("ann")
        with pytest.raises(JobFailed, match="only inside"):
            await site.run(lambda _: result(site.where.submit(queue="blue.default")))


@pytest.mark.slow
@pytest.mark.parametrize("strict", [False, True])
async def test_a_job_stays_in_the_tenant_if_it_can_run_there(tmp_path: Path, strict: bool) -> None:
    async with running(tmp_path, strict=strict) as site:

        async def queues(_: Context) -> list[str]:
            jobs = await asyncio.gather(
                site.where.submit(),
                site.where.submit(queue="billing"),
                site.where.submit(requires={"gpu": "yes"}),
                site.app.submit("foreign"),
                site.app.submit("foreign", queue="billing"),
            )
            return [(await each.job()).queue for each in jobs]

        prefix, ask = "red." * strict, site.admin.transport.json
        expected = ["red.default", f"{prefix}billing", f"{prefix}default", f"{prefix}default"]
        expected.append(f"{prefix}billing")
        assert await site.run(queues) == expected
        outside, inside = expected, [*expected[:3], "red.default", "red.billing"]
        for served in ("default", "red.billing", "*"):
            expected = inside if served == "*" else outside
            body = {"tasks": ["where", "foreign"], "queues": [served]}
            worker = await ask("POST", "/v1/workers", body)
            assert await site.run(queues) == expected
            await ask("DELETE", f"/v1/workers/{worker['worker_id']}")
            assert await site.run(queues) == expected
        await ask("POST", "/v1/workers", {"tasks": ["foreign"], "queues": ["default", "billing"]})
        assert await site.run(queues) == outside


async def test_a_container_is_known_by_its_job_and_a_lost_worker_is_refused(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        site.admin.transport.acts_for_jobs = False

        async def queue_for(sender: str) -> Any:
            headers = {TENANT_HEADER: "red; compatible", SENDER_HEADER: sender}
            post = site.admin.transport.request
            response = await post("POST", "/v1/jobs", b'{"name":"where"}', headers=headers)
            return response.json()["queue"]

        assert await site.run(lambda ctx: queue_for(ctx.job_id)) == "red.default"
        assert await queue_for("1") == await queue_for("9" * 99) == "red.default"
        with pytest.raises(Conflict, match="no worker w99"):
            await queue_for("w99")


@pytest.mark.real
@pytest.mark.parametrize("strict", [False, True])
async def test_ids_and_threads(tmp_path: Path, caplog: Log, strict: bool) -> None:
    async with running(tmp_path, strict=strict) as site:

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
            assert "outside any job" not in caplog.text
            if strict:
                with pytest.raises(JobFailed, match="outside any job"):
                    await site.run(lambda _: run_in(foreign, submit))
            else:
                assert await site.run(lambda _: run_in(foreign, submit)) == "default"
                assert "outside any job" in caplog.text


@pytest.mark.matrix(2)
@pytest.mark.parametrize("kind", ["job", "batch", "workflow"])
async def test_a_shared_key_never_returns_another_tenants_work(tmp_path: Path, kind: str) -> None:
    async with running(tmp_path) as site:
        site.admin.transport.acts_for_jobs = False

        async def submit(tenant: str, key: str, text: str) -> Any:
            job = {"name": "where", "queue": "billing", "payload": {"text": text}}
            keyed = {**job, "unique_key": key, "unique_ttl_seconds": 600}
            path, body = {
                "job": ("jobs", keyed),
                "batch": ("jobs/batch", {"jobs": [keyed, keyed]}),
                "workflow": ("workflows", {"name": "f", "key": key, "steps": [{"id": "a", **job}]}),
            }[kind]
            headers = {TENANT_HEADER: f"{tenant}; compatible"} if tenant else {}
            response = await site.admin.transport.request(
                "POST", f"/v1/{path}", json.dumps(body).encode(), headers=headers
            )
            view = response.json()
            if kind == "batch":
                return view["ids"][1]
            assert view["unique_key" if kind == "job" else "key"] == key
            return view["id"]

        tenants = ("red", "blue", "green")
        ids = await asyncio.gather(*(submit(each, "invoice", each) for each in tenants))
        assert len({*ids}) == 3
        assert [await submit(each, "invoice", "changed") for each in tenants] == ids
        assert len({await submit(each, "rates", "equal") for each in (*tenants, "")}) == 3
        assert len({await submit(each, "public", each) for each in ("", *tenants)}) == 1


@pytest.mark.slow
async def test_finished_keys_and_mailboxes_in_a_shared_queue(tmp_path: Path, caplog: Log) -> None:
    async with running(tmp_path) as site:

        async def keyed(ctx: Context) -> Any:
            handle = await site.where.submit(ctx.queue, key="eve", queue="billing")
            await handle.result(40)
            query = {"name": "where", "unique_key": "eve"}
            page = await site.app.client.transport.json("GET", "/v1/jobs", params=query)
            assert [each["id"] for each in page["items"]] == [handle.id]
            return handle.id

        async def send(ctx: Context) -> Any:
            account = site.account.job(key="eve", queue="billing")
            return (await site.app.messages.submit_or_send(account, ctx.queue)).job_id

        queues = ["red.default", "blue.default"] * 2
        ids = [await site.run(keyed, queue) for queue in queues]
        assert ids[0] != ids[1] and ids[:2] == ids[2:]
        accounts = [await site.run(send, queue) for queue in queues]
        assert accounts[0] != accounts[1] and accounts[:2] == accounts[2:]
        assert caplog.text.count("Each tenant gets its own") == 1

        async def by_key(_: Context) -> Any:
            return (await site.app.messages.send(ByKey(site.account, "eve"), 1)).job_id

        async def search(_: Context) -> Any:
            query = {"name": "account", "unique_key": "eve"}
            return (await site.app.client.transport.json("GET", "/v1/jobs", params=query))["items"]

        async def workflow(_: Context) -> Any:
            steps = [{"id": "a", "name": "account", "queue": "billing"}]
            body = {"name": "f", "key": "eve", "steps": steps}
            return (await site.app.client.transport.json("POST", "/v1/workflows", body))["id"]

        assert await site.run(by_key, "default") == accounts[0]
        assert await site.run(search, "green.mail") == []
        with pytest.raises(JobFailed, match="No live job"):
            await site.run(by_key, "green.mail")

        # The keys still match once the tasks can run in the tenants' queues.
        flows = [await site.run(workflow, queue) for queue in queues]
        cases = (keyed, ids), (send, accounts), (by_key, accounts), (workflow, flows)
        async with Worker(site.app, queues=["*"], grace=0):
            for body, found in cases:
                assert [await site.run(body, queue) for queue in ("red.x", "blue.x")] == found[:2]


@pytest.mark.matrix(1)
@pytest.mark.parametrize("policy", ["replace", "after", "reject"])
async def test_a_conflict_policy_spares_other_tenants(tmp_path: Path, policy: Any) -> None:
    async with running(tmp_path) as site:

        async def submit(_: Context) -> str:
            return (await site.app.submit("foreign", key="k", on_conflict=policy)).id

        ids = {await site.run(submit, queue) for queue in QUEUES[2:]}
        assert [(await site.admin.jobs.get(each)).status for each in ids] == ["pending"] * 3
