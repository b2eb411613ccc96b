"""The queue of a job or a workflow decides its tenant, whether or not the tenant has API keys."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from quorate import Client, Scheduler, Worker, outside_tenant
from quorate.wire.tenants import Quotas
from tests.quorate.tenants.shared_worker_site import Site, result, running


def payment(queue: str) -> dict[str, Any]:
    wait = {"id": "paid", "wait_for": {"event": "payment:7"}}
    ship = {"id": "ship", "name": "where", "queue": queue, "after": ["paid"]}
    return {"name": "order", "steps": [wait, ship]}


async def submit(site: Site, queue: str) -> str:
    answer = await site.app.client.transport.json("POST", "/v1/workflows", payment(queue))
    return str(answer["id"])


async def waits_ended_by(site: Site, tenant: str) -> int:
    async def send(_: object) -> int:
        return (await site.app.client.events.send("payment:7", tenant, ttl=0)).delivered

    return int(await site.run(send, f"{tenant}.default"))


async def assert_kept_apart(site: Site, *tenants: str) -> None:
    queues = [f"{tenant}.default" for tenant in tenants]
    async with Worker(site.app, queues=queues, grace=0):
        cached = [await site.run(lambda _: result(site.cached.submit()), each) for each in queues]
        assert len({*cached}) == len(queues)
        assert [await site.deposit("bob", each) for each in queues] == queues


async def test_tenants_with_only_quotas_share_nothing(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        await site.admin.access.set_quotas("acme", Quotas(jobs=100))
        await site.admin.access.set_quotas("zeta", Quotas(running=100))
        await assert_kept_apart(site, "acme", "zeta")


async def test_tenants_whose_last_key_was_revoked_share_nothing(tmp_path: Path) -> None:
    async with running(tmp_path) as site:
        for tenant in ("acme", "zeta"):
            made = await site.admin.access.create(tenant, role="admin", tenant=tenant)
            await site.admin.access.revoke(made.id)
        await assert_kept_apart(site, "acme", "zeta")


@pytest.mark.parametrize("is_from_job", [True, False])
async def test_the_waits_of_a_workflow_belong_to_its_tenant(
    tmp_path: Path, is_from_job: bool
) -> None:
    async with running(tmp_path) as site:
        if is_from_job:
            workflow_id = await site.run(lambda _: submit(site, "default"))
        else:
            with outside_tenant():
                workflow_id = await submit(site, "red.default")
        assert await waits_ended_by(site, "blue") == 0
        assert await waits_ended_by(site, "red") == 1
        key = (await site.admin.access.create("reader", role="admin", tenant="red")).key
        async with Client(site.admin.transport.nodes, key=key) as red:
            assert (await red.workflows.get(workflow_id)).name == "order"


async def test_a_declared_schedule_waits_for_the_events_of_its_queues_tenant(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as site:
        key = site.admin.transport.credentials.key()
        app = Scheduler(site.admin.transport.nodes, key=key, name="shop")

        flow = app.workflow("order")

        @flow.task(queue="red.orders", after=flow.wait("paid", event="payment:7"))
        async def ship() -> None: ...

        app.cron("0 2 29 2 *", id="red.order")(flow)
        async with app.client, Worker(app, grace=0):
            await asyncio.sleep(3)  # The worker announces its version in the background.
            await site.admin.schedules.trigger("red.order")
            assert (await site.admin.events.send("payment:7")).delivered == 0
            assert (await site.admin.events.send("red.payment:7")).delivered == 1
