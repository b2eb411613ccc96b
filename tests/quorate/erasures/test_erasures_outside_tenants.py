"""Tests erasures of a tenant's work that has descendants outside the tenant."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from quorate import Client, Context, outside_tenant
from quorate.errors import ValidationError
from tests.quorate.tenants.shared_worker_site import Site, running

ALICE = {"user": "alice"}


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    async with running(tmp_path) as found:
        yield found


async def admin_of(site: Site, name: str, **scope: Any) -> Client:
    created = await site.admin.access.create(name, role="admin", **scope)
    return Client(site.url, key=created.key)


async def order_with_mail(site: Site, kind: str = "job") -> str:
    """Runs a job of red for Alice, which submits work to `billing`. Returns the job's id."""

    async def order(ctx: Context) -> None:
        mail = {"name": "echo", "payload": "alice@example.org", "queue": "billing"}
        body = mail if kind == "job" else {"name": "w", "steps": [mail | {"id": "a"}]}
        with outside_tenant():
            await site.app.client.transport.json("POST", f"/v1/{kind}s", body)

    site.body = order
    job = await site.admin.submit("probe", queue="red.default", metadata=ALICE)
    await job.result(40)
    await asyncio.sleep(2)
    return job.id


@pytest.mark.parametrize(("by_id", "kind"), [(False, "job"), (True, "job"), (False, "workflow")])
async def test_a_tenant_learns_only_that_a_descendant_remains(
    site: Site, by_id: bool, kind: str
) -> None:
    job_id = await order_with_mail(site, kind)
    wanted: dict[str, Any] = {"ids": [job_id]} if by_id else {"metadata": ALICE}
    async with await admin_of(site, "eraser", tenant="red") as red:
        kept = await red.jobs.erase(**wanted, keep_descendants=True, dry_run=True)
        assert kept.complete
        for descendants in (False, True):  # The second erasure no longer finds the parent.
            answer = await red.jobs.erase(**wanted, descendants=descendants)
            (entry,) = answer.left
            assert (answer.complete, entry.id, answer.left) == (False, "", kept.related)
            assert "cluster admin" in entry.detail and "billing" not in entry.detail
        tenant = None if by_id else "red"
        listed = await site.admin.jobs.erase(**wanted, tenant=tenant)
        assert {each.reason for each in listed.left} == {"descendant"}
        assert (await site.admin.jobs.erase(**wanted, tenant=tenant, descendants=True)).complete
        assert not (await site.admin.jobs.list(queue="billing")).items
        assert (await red.jobs.erase(**wanted)).complete


async def test_other_keys_learn_nothing_of_the_descendant(site: Site) -> None:
    job_id = await order_with_mail(site)
    async with await admin_of(site, "other", tenant="blue") as blue:
        assert (await blue.jobs.erase(metadata=ALICE)).complete
        assert [each.reason for each in (await blue.jobs.erase([job_id])).left] == ["not_found"]
    for tenant in (None, "red"):  # Only an admin erases, and sees all of a tenant or cluster.
        with pytest.raises(ValidationError, match="cannot be limited"):
            await admin_of(site, "narrow", queues=["default"], tenant=tenant)
