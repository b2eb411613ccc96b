"""Tests that a full cluster drains although its jobs submit further work."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation

from cluster.actors.storage import room_gate
from cluster.vitals import memory as kernel
from cluster.vitals.budgets import MIB
from quorate import Context, Unavailable

PARENTS = 6
WAYS = ["submit", "many", "result", "thread", "workflow", "call"]


@pytest.fixture
def fill(cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Returns a function that sets how many percent of a resource the leader needs."""

    def set_fill(resource: str, percent: int) -> None:
        services = cluster.leader.parts
        monkeypatch.setattr(services.storage, "share_of", lambda *kinds: "jobs" in kinds)
        if resource == "disk":
            services.storage.disk_share = percent / 100
            return
        services.vitals.memory.limit = 100 * MIB
        monkeypatch.setattr(kernel, "used_bytes", lambda bound: percent * MIB)
        services.vitals.check()

    return set_fill


class Shop:
    """Each invoice has an effect and then creates two mails, in one of `WAYS`."""

    def __init__(self, cluster: ObservedCluster, way: str, mail_queue: str = "default") -> None:
        app = cluster.app
        self.effects = effects = list[tuple[str, int]]()

        @app.task(queue=mail_queue)
        async def mail(number: int) -> None:
            effects.append(("mail", number))

        flow = app.workflow("mails")

        @flow.task()
        async def send(number: int) -> None:
            effects.append(("mail", number))

        def in_thread(number: int) -> None:
            effects.append(("invoice", number))
            for _ in range(2):
                mail.submit_sync(number)

        async def durable(ctx: Context, number: int) -> None:
            await ctx.run("invoice", lambda: effects.append(("invoice", number)))
            for name in "ab":
                await ctx.call(name, mail, number)

        async def plain(number: int) -> None:
            effects.append(("invoice", number))
            if way == "many":
                await mail.submit_many([number, number])
            elif way == "workflow":
                for _ in range(2):
                    await flow.submit(number)
            else:
                for _ in range(2):
                    job = await mail.submit(number)
                    if way == "result":
                        await job.result()

        function = {"thread": in_thread, "call": durable}.get(way, plain)
        self.invoice = app.task(name="invoice", max_retries=0)(function)

    async def check_drained(self, cluster: ObservedCluster) -> None:
        tables = cluster.leader.raft.state.tables
        await cluster.until(lambda: not len(tables.jobs))
        expected = [(kind, n) for n in range(PARENTS) for kind in ("invoice", "mail", "mail")]
        assert Counter(self.effects) == Counter(expected)
        assert not len(tables.dead)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("use", [("memory", 92), ("memory", 98), ("disk", 101), ("disk", 126)])
@simulation()
async def test_running_jobs_use_the_reserve(cluster, fill, monkeypatch, way, use) -> None:
    monkeypatch.setattr(room_gate, "RESERVE_JOBS_MAX", 3)
    shop = Shop(cluster, way)
    await shop.invoice.submit_many(range(PARENTS))
    fill(*use)
    with pytest.raises(Unavailable, match="were refused"):
        await shop.invoice.submit(99)
    await cluster.start_worker(slots=1)
    await shop.check_drained(cluster)
    assert shop.effects.index(("mail", 0)) < shop.effects.index(("invoice", PARENTS - 1))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("resource", ["memory", "disk"])
@simulation()
async def test_without_a_reserve_jobs_wait_and_repeat_nothing(cluster, fill, way, resource) -> None:
    shop = Shop(cluster, way)
    await shop.invoice.submit_many(range(PARENTS))
    fill(resource, 160)
    await cluster.start_worker(slots=2)
    await asyncio.sleep(70)
    assert cluster.submitted == PARENTS
    fill(resource, 50)
    await shop.check_drained(cluster)


@simulation()
async def test_jobs_that_nobody_runs_take_only_a_part_of_the_reserve(cluster, fill, monkeypatch):
    monkeypatch.setattr(room_gate, "RESERVE_JOBS_MAX", 3)
    shop = Shop(cluster, "many", mail_queue="mail")
    await shop.invoice.submit_many(range(PARENTS))
    fill("memory", 98)
    await cluster.start_worker(slots=1, queues=["default"])
    await asyncio.sleep(40)
    assert cluster.submitted == PARENTS + 4
    await cluster.start_worker(slots=1, queues=["mail"])
    await shop.check_drained(cluster)


@simulation()
async def test_a_batch_for_a_large_and_a_small_queue_is_accepted_once(cluster, fill) -> None:
    app = cluster.app

    @app.task(max_retries=0)
    async def parent() -> None:
        await asyncio.gather(*(app.submit("child", queue=queue) for queue in ("large", "small")))

    await asyncio.gather(*(app.submit("child", queue="large") for _ in range(50)))
    job = await parent.submit()
    fill("memory", 92)
    with pytest.raises(Unavailable):
        await app.submit("child", queue="large")
    await cluster.start_worker()
    assert (await cluster.finished(job.id))["status"] == "completed"
    assert cluster.submitted == 53


@pytest.mark.parametrize("way", ["submit", "thread"])
@simulation()
async def test_a_cancelled_job_stops_waiting_for_room(cluster, fill, way) -> None:
    shop = Shop(cluster, way)
    job = await shop.invoice.submit(0)
    fill("memory", 160)
    await cluster.start_worker()
    await asyncio.sleep(10)
    await job.cancel()
    await asyncio.sleep(10)
    fill("memory", 50)
    await asyncio.sleep(10)
    assert shop.effects == [("invoice", 0)]


@pytest.mark.parametrize("percent", [92, 98])
@pytest.mark.parametrize("mail_queue", ["default", "mail"])
@pytest.mark.parametrize("priority", [1, 5])
@simulation()
async def test_children_start_before_any_backlog(
    cluster, fill, monkeypatch, priority, mail_queue, percent
) -> None:
    """Celery's jobs have priority 1 by default, and do not free their slots while they wait."""
    monkeypatch.setattr(room_gate, "RESERVE_JOBS_MAX", 3)
    shop = Shop(cluster, "many", mail_queue)
    cluster.leader.ready_queues.order_by_submission({"default"})  # as for a Celery worker
    await shop.invoice.submit_many(range(PARENTS), priority=priority)
    await asyncio.gather(*(cluster.app.submit("other") for _ in range(50)))
    fill("memory", percent)
    with pytest.raises(Unavailable, match="were refused"):
        await shop.invoice.submit(99)
    await cluster.start_worker(slots=1, queues=["default", "mail"])
    await cluster.until(lambda: len(shop.effects) == 3 * PARENTS)
    assert [kind for kind, _ in shop.effects] == ["invoice", "mail", "mail"] * PARENTS
