"""A tenant's command could read the key of a shared worker that has no sandbox."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Client, Worker
from quorate.executors.command import Command
from quorate.testing import local_node

PAYLOAD = {"command": "true"}


@pytest.fixture(autouse=True)
def without_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the placement of commands is tested here."""

    async def start(*arguments: object) -> dict[str, int]:
        return {"exit_code": 0}

    monkeypatch.setattr(Command, "start", start)
    monkeypatch.setattr("quorate.worker.require_limits", lambda *arguments: None)


class Site:
    def __init__(self, url: str, admin: Client, keys: dict[str, str]) -> None:
        self._url = url
        self._keys = keys
        self.admin = admin

    def worker(self, owner: str = "shared", **options: Any) -> Worker:
        defaults = {"queues": ["*"], "built_in": ["command"]}
        return Worker(nodes=self._url, key=self._keys[owner], **defaults | options)


@pytest.fixture
async def site() -> AsyncIterator[Site]:
    async with (
        local_node() as url,
        Client(url) as first,
        Client(url, key=(await first.access.init()).key) as admin,
    ):
        shared = await admin.access.create("shared", role="worker")
        red = await admin.access.create("red", role="worker", tenant="red")
        yield Site(url, admin, {"shared": shared.key, "red": red.key})


@pytest.mark.parametrize("count", [1, 300])
@pytest.mark.parametrize(
    "options",
    [{}, {"protocol": "poll"}, {"queues": ["red.ops"]}, {"built_in_queues": {"command": ["*"]}}],
    ids=["stream", "poll", "served queue", "all queues for commands"],
)
async def test_a_shared_worker_leaves_them_waiting(
    site: Site, options: dict[str, Any], count: int
) -> None:
    batch = {"jobs": [{"name": "command", "payload": PAYLOAD, "queue": "red.ops"}] * count}
    await site.admin.transport.json("POST", "/v1/jobs/batch", batch)
    async with site.worker(**options):
        await asyncio.sleep(3)
        assert not (await site.admin.jobs.list(status="completed")).items
        waiting = (await site.admin.jobs.list(status="pending")).items
        why = str(await site.admin.jobs.why(waiting[0].job_id))
        assert "--sandbox" in why
        assert "--command-queues" in why


@pytest.mark.parametrize(
    "options",
    [
        {"sandbox": True},
        {"built_in_queues": {"command": ["red.ops"]}},
        {"owner": "red", "queues": ["ops"]},
    ],
    ids=["sandbox", "named queue", "the tenant's own worker"],
)
async def test_another_worker_takes_them(site: Site, options: dict[str, Any]) -> None:
    job = await site.admin.submit("command", PAYLOAD, queue="red.ops")
    async with site.worker():
        await asyncio.sleep(1)
        assert await job.status() == "pending"
        async with site.worker(**options):
            assert await job.result(10) == {"exit_code": 0}


@pytest.mark.parametrize(
    ("task", "queue"), [("command", "ops"), ("command", "eu.ops"), ("simulate", "red.ops")]
)
async def test_other_jobs_run(site: Site, task: str, queue: str) -> None:
    job = await site.admin.submit(task, {}, queue=queue)
    async with site.worker():
        await job.result(10)
