"""Tests templates in the SDK: submitting them, awaiting the results, and rolling them back."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cluster.services.templates import job_migration
from quorate import Client, Conflict, Handle, Scheduler, SyncClient, Worker
from quorate.clients.resources.workflows import Run
from quorate.testing import local_node

ADD: dict[str, Any] = {
    "job": {"name": "add", "payload": {"a": {"$param": "a"}, "b": 1}},
    "parameters": {"a": {"type": "integer"}},
}


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with local_node() as url, Client(url) as client:
        yield client


async def test_jobs_and_workflows_from_templates_can_be_awaited(client: Client) -> None:
    app = Scheduler(client.transport.nodes, name="shop")

    @app.task()
    async def add(a: int, b: int) -> int:
        return a + b

    async with Worker(app):
        await client.templates.set("add", **ADD)
        job = await client.templates.submit("add", {"a": 2}, key="k")
        assert isinstance(job, Handle)
        assert job.is_new
        assert await job.result(20) == 3
        again = await client.templates.submit("add", {"a": 5}, key="k")
        assert isinstance(again, Handle)
        assert (again.id, again.is_new) == (job.id, False)
        steps = [{"id": "one", "name": "add", "payload": {"a": 1, "b": 1}}]
        await client.templates.set("flow", workflow={"name": "w", "steps": steps})
        run = await client.templates.submit("flow")
        assert isinstance(run, Run)
        assert await run.result(20) == 2
    await app.close()


async def test_rollbacks_go_step_by_step(client: Client) -> None:
    for priority in (1, 2, 3):
        await client.templates.set("t", job={"name": "t", "priority": priority})
    rollback = client.templates.rollback
    assert (await rollback("t", reason="slow")).active_version == 2
    with pytest.raises(Conflict):
        await rollback("t", if_version=3)  # A caller who missed the first rollback.
    assert (await rollback("t")).active_version == 1
    with pytest.raises(Conflict, match="no other version"):
        await rollback("t")
    told = (await client.templates.history("t")).activations
    assert [(each.version, each.reason) for each in told][:2] == [(1, ""), (2, "slow")]
    diff = await client.templates.diff("t", 1, 3)
    assert [(each.field, each.after) for each in diff.changes] == [("/job/priority", 3)]


async def test_a_long_rollback_does_not_undo_what_others_apply_meanwhile(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_migration, "PART_JOBS", 1)
    monkeypatch.setattr(job_migration, "JOBS_MAX", 1)
    for priority in (1, 2):
        await client.templates.set("t", job={"name": "t", "priority": priority})
    for _ in range(3):
        await client.templates.submit("t")
    ask = client.templates._activate

    async def interrupted(name: str, body: Any) -> Any:
        told = await ask(name, body)
        await client.templates.set("t", job={"name": "t", "priority": 3})
        return told

    monkeypatch.setattr(client.templates, "_activate", interrupted)
    with pytest.raises(Conflict):
        await client.templates.rollback("t", 1, pending=True)
    assert (await client.templates.get("t")).active_version == 3
    monkeypatch.setattr(client.templates, "_activate", ask)
    told = await client.templates.rollback("t", 1, pending=True)
    assert (told.active_version, told.jobs_changed) == (1, 2)


def test_blocking_code_gets_blocking_handles() -> None:
    from quorate.clients import sync

    with SyncClient("http://127.0.0.1:1") as client:
        run = sync._wrap(Run(client._own.client.workflows, "1"), client._own.thread)
        assert isinstance(run, sync.SyncRun)
