"""Tests what `why` and the list of problems say about reserved, kept and resting workers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

from quorate import Client, Scheduler, Worker
from quorate.cli import main
from quorate.testing import local_node


class Shop:
    def __init__(self, url: str, stack: AsyncExitStack) -> None:
        self.url = url
        self.key: str | None = None
        self.client = Client(url)
        self._stack = stack
        stack.push_async_callback(self.client.close)

    async def start(self, name: str, *, is_broken: bool = False, **options: Any) -> None:
        app = Scheduler(self.url, name="shop", key=self.key)

        @app.task()
        async def export(seconds: float) -> None:
            if is_broken:
                raise OSError("no space left on device")
            await asyncio.sleep(seconds)

        self._stack.push_async_callback(app.close)
        worker = await self._stack.enter_async_context(Worker(app, name=name, grace=0, **options))
        await worker.registered.wait()

    async def submit(self, seconds: float, **options: Any) -> str:
        return (await self.client.submit("export", {"seconds": seconds}, **options)).id

    async def obstacles(self, job_id: str) -> dict[str, str]:
        return {each.gate: each.detail for each in (await self.client.jobs.why(job_id)).obstacles}


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with local_node() as url, AsyncExitStack() as stack:
        yield Shop(url, stack)


async def test_a_reservation_is_named_with_its_job(shop: Shop) -> None:
    await shop.start("gpus", slots=8, resources={"gpu": 4})
    await shop.submit(3_000, resources={"gpu": 1})
    large = await shop.submit(10, resources={"gpu": 4})
    await asyncio.sleep(61)
    small = await shop.submit(10, resources={"gpu": 1})
    await asyncio.sleep(1)
    assert (await shop.client.jobs.why(small)).explanation.startswith(
        f"worker w1 (gpus) is reserved for job {large}, which needs 4 gpu, and takes only jobs "
        "whose timeout ends by 20"
    )
    assert "is reserved for this job" in (await shop.obstacles(large))["reserved"]
    plain = await shop.submit(10, delay=0.5)
    short = await shop.submit(10, resources={"gpu": 2}, timeout=60)
    await asyncio.sleep(2)
    assert {(await shop.client.jobs.get(each)).status for each in (plain, short)} == {"running"}


async def test_a_job_with_a_kept_slot_does_not_lack_a_slot(shop: Shop) -> None:
    await shop.client.limits.set("db", concurrency=1)
    await shop.start("busy", slots=2)
    await shop.start("idle", queues=["idle"])
    await shop.submit(5, queue="idle", keys={"db": "x"}, priority=8)
    await shop.submit(100, queue="idle", keys={"db": "x"}, priority=8)
    for _ in range(10):
        other = await shop.submit(10, priority=8)
    urgent = await shop.submit(1, keys={"db": "x"}, priority=1)
    await asyncio.sleep(12)
    found = await shop.obstacles(urgent)
    assert found["kept_place"].startswith("a free slot is reserved for this job")
    assert "no_slot" not in found
    assert (await shop.obstacles(other))["no_slot"].endswith("has no other free slot")


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_rest_is_named_by_why_and_then_by_a_notice(shop: Shop, protocol: str) -> None:
    await shop.start("full-disk", is_broken=True, slots=8, protocol=protocol)
    await shop.start("healthy", slots=2, protocol=protocol)
    *_, last = await asyncio.gather(*(shop.submit(10) for _ in range(40)))
    await asyncio.sleep(5)
    found = await shop.obstacles(last)
    assert found["worker_resting"].startswith(
        "worker w1 (full-disk) backs off from this task after"
    )
    assert "(OSError), and gets its next probe job at 20" in found["worker_resting"]
    assert found["no_slot"] == "the only worker that can run it has no free slot"
    assert await shop.client.problems.list(notices=True) == []
    await asyncio.sleep(6)
    (notice,) = await shop.client.problems.list(notices=True)
    assert (notice.kind, notice.severity, notice.subject) == ("worker_resting", "notice", "w1")
    assert notice.text.startswith(
        "worker w1 (full-disk) backs off from task export in queue default"
    )
    assert await asyncio.to_thread(main, ["problems", "--check", "--nodes", shop.url]) == 0
    await shop.start("spare", slots=20, protocol=protocol)
    await asyncio.sleep(40)
    assert (await shop.client.jobs.get(last)).status == "completed"
    assert not (await shop.client.jobs.list(status="failed")).items


async def test_why_names_the_resting_worker_that_a_retry_avoids(shop: Shop) -> None:
    await shop.start("full-disk", is_broken=True, slots=8, queues=["default", "mail"])
    await shop.start("healthy", slots=2, queues=["default", "mail"])
    await asyncio.gather(*(shop.submit(10) for _ in range(40)))
    await asyncio.sleep(1)
    retry = await shop.submit(1, queue="mail")
    await asyncio.sleep(3)
    found = await shop.obstacles(retry)
    assert found["worker_resting"].startswith("worker w1 (full-disk) backs off from another task")


async def test_a_tenant_sees_only_its_own_rests_and_no_shared_workers_name(shop: Shop) -> None:
    shop.key = (await shop.client.access.init()).key
    async with AsyncExitStack() as stack:
        admin = await stack.enter_async_context(Client(shop.url, key=shop.key))
        keys = [await admin.access.create(name, "admin", tenant=name) for name in ("red", "blue")]
        red, blue = [await stack.enter_async_context(Client(shop.url, key=k.key)) for k in keys]
        queues = ["red.default", "blue.default"]
        await shop.start("full-disk", is_broken=True, slots=8, queues=queues)
        await shop.start("healthy", slots=2, queues=queues)
        await asyncio.gather(*(red.submit("export", {"seconds": 3}) for _ in range(40)))
        await asyncio.sleep(5)
        (notice,) = await red.problems.list(notices=True)
        assert notice.text.startswith("worker w1 backs off from task export in queue default after")
        assert await blue.problems.list(notices=True) == []
        (notice,) = await admin.problems.list(notices=True)
        assert "(full-disk) backs off from task export in queue red.default" in notice.text
