"""On a worker that serves several tenants, a job's requests act for the job's tenant."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from shared_worker_app import app

from quorate import Client, JobFailed, Worker, outside_tenant
from quorate.testing import local_node

pytestmark = pytest.mark.real


TENANTS = ("red", "blue")
Clients = dict[str, Client]  # by tenant; "" is the admin of the cluster


@pytest.fixture
async def clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Clients]:
    (keys := tmp_path / "keys").write_text(f"{'ab' * 32}\nred={'cd' * 32}\nblue={'ef' * 32}\n")
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        url = await enter(local_node(encryption_key_file=keys, data=tmp_path / "data"))
        first = await (await enter(Client(url))).access.init()
        made = {"": (admin := await enter(Client(url, key=first.key)))}
        for tenant in TENANTS:
            key = await admin.access.create(tenant, role="admin", tenant=tenant)
            made[tenant] = await enter(Client(url, key=key.key))
            await admin.transport.json("PUT", f"/v1/tenants/{tenant}/encryption", {})
        monkeypatch.setenv("QUORATE_KEY", (await admin.access.create("shared", role="worker")).key)
        monkeypatch.setenv("QUORATE_NODES", url)
        app.use_nodes(url)
        stack.push_async_callback(app.close)
        await enter(Worker(app, queues=["*"], grace=0))
        yield made


async def run(client: Client, task: str, *payload: Any, **options: Any) -> Any:
    with outside_tenant():  # The test shares the worker's process, but is no job.
        return await (await client.submit(task, *payload, max_retries=0, **options)).result(60)


def journal(folder: Path) -> bytes:
    files = [path for path in (folder / "data").rglob("*") if path.is_file()]
    return b"".join(path.read_bytes() for path in files if "journal" in str(path))


async def test_each_kind_of_job_stays_in_its_tenant_and_is_encrypted(
    clients: Clients, tmp_path: Path
) -> None:
    for task in [name for name in app.tasks if name.startswith(("in_", "by_"))]:
        payload = {"text": f"private {task}"}
        queues = await asyncio.gather(*(run(clients[each], task, payload) for each in TENANTS))
        assert queues == ["red.default", "blue.default"], task
    assert await run(clients["red"], "outside") == "default"
    await run(clients[""], "in_coroutine", {"text": "public"})
    assert b"public" in journal(tmp_path)
    assert b"private" not in journal(tmp_path)


async def test_a_dot_in_a_queue_without_a_tenant_changes_nothing(clients: Clients) -> None:
    assert await run(clients[""], "in_coroutine", {"text": "x"}, queue="mail.high") == "default"


async def test_events_and_locks_belong_to_the_tenant(clients: Clients) -> None:
    waiting = await clients["red"].submit("wait_for_event")
    assert await run(clients["red"], "lock_and_event") == ["red.db"]
    assert await waiting.result(60) == 1
    assert not await clients[""].locks.list()


async def test_a_sensor_watches_the_schedule_of_its_own_tenant(clients: Clients) -> None:
    for client in (clients[""], clients["red"]):  # Only the run without a tenant completes.
        await client.schedules.put("up", "upstream", schedule="0 2 29 2 *", max_retries=0)
        await client.schedules.trigger("up")
    (started,) = (await clients["red"].schedules.dates("up")).items
    with pytest.raises(JobFailed, match="status is failed"):
        await run(clients["red"], "sense", {"day": started.date})


async def test_the_quotas_of_the_tenant_apply(clients: Clients) -> None:
    await clients[""].transport.json("PUT", "/v1/tenants/red", {"jobs": 3})
    errors = await asyncio.gather(*(run(clients[each], "flood") for each in TENANTS))
    assert errors == [["the quota jobs of red is 3"], []]
