"""Tests the notice and the alert condition for jobs that run far longer than usual."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cluster.actors.alerts import overdue_attempts
from cluster.actors.alerts.overdue_attempts import OverdueAttempts
from cluster.history.record_types import HistoryError
from quorate import Context, Scheduler, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.node import Node, Settings
from quorate.testing import free_port, simulated
from quorate.wire.problems import ProblemView

HANGING_S = 3_000


class Shop:
    def __init__(self, node: Node) -> None:
        self.node = node
        app = self.app = Scheduler(f"http://{node.settings.http}", name="shop")
        self.client = app.client

        @app.task()
        async def slow() -> None:
            await asyncio.sleep(HANGING_S)

        @app.task()
        async def export(ctx: Context, seconds: float = 0, waits: str = "") -> None:
            if waits == "job":
                await (await slow.submit()).result()
            elif waits == "event":
                await ctx.event("paid", timeout="1d")
            await asyncio.sleep(seconds)

        @app.task()
        async def render(ctx: Context, seconds: float, suspends: bool) -> None:
            await ctx.run("encode", asyncio.sleep, seconds)
            if suspends:
                await ctx.sleep("cool", 15)

    async def submit(self, **payload: Any) -> str:
        return (await self.client.submit("export", payload)).id

    async def run_as_usual(self, count: int = 20, seconds: float = 2) -> None:
        for _ in range(count):
            await self.submit(seconds=seconds)
        await asyncio.sleep(seconds + 5)
        self.node.history.maintain()
        for _ in self.node.history._maintenance._merger.update_totals():
            pass

    async def notices_after(self, seconds: float) -> list[ProblemView]:
        await asyncio.sleep(seconds)
        return await self.client.problems.list(notices=True)


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    """A job can be overdue after ten seconds instead of a minute."""
    for name in ("OVERDUE_MIN_MS", "REFRESH_MS", "WAIT_REPORTS_MS"):
        monkeypatch.setattr(overdue_attempts, name, getattr(overdue_attempts, name) // 6)
    monkeypatch.setattr(Store, "suspend_timeouts", SuspendTimeouts(stay_seconds=10))
    http, raft = (f"127.0.0.1:{free_port()}" for _ in range(2))
    async with AsyncExitStack() as stack:
        settings = Settings(http=http, listen=raft, data=tmp_path, fsync=False)
        node = await stack.enter_async_context(Node(settings))
        await node.ready()
        found = Shop(node)
        stack.push_async_callback(found.app.close)
        await stack.enter_async_context(Worker(found.app, name="box", slots=32, grace=0))
        yield found


async def test_a_notice_names_the_hanging_jobs_and_their_worker(shop: Shop) -> None:
    await shop.run_as_usual()
    ids = [await shop.submit(seconds=HANGING_S) for _ in range(7)]
    assert await shop.notices_after(9) == []
    (notice,) = await shop.notices_after(2)
    assert (notice.kind, notice.severity, notice.subject) == ("jobs_overdue", "notice", "export")
    assert notice.text.startswith(
        "task export usually completes within 2 s, but has 7 jobs running far longer: "
        f"job {ids[0]} on worker w1 (box) for 11 s, job {ids[1]} on "
    )
    assert notice.text.endswith(", and 2 more (queue default)")
    assert await shop.client.problems.list() == []
    assert (await shop.client.jobs.get(ids[0])).status == "running"
    for job_id in ids:
        await shop.client.jobs.cancel(job_id)
    assert await shop.notices_after(5) == []


async def test_a_long_task_is_overdue_after_three_times_its_usual_time(shop: Shop) -> None:
    await shop.run_as_usual(seconds=8)
    await shop.submit(seconds=HANGING_S)
    assert await shop.notices_after(21) == []
    assert len(await shop.notices_after(4)) == 1


async def test_a_task_needs_twenty_earlier_runs(shop: Shop) -> None:
    await shop.run_as_usual(count=19)
    await shop.submit(seconds=HANGING_S)
    assert await shop.notices_after(12) == []


@pytest.mark.parametrize("waits", ["job", "event"])
async def test_a_waiting_job_is_not_overdue(shop: Shop, waits: str) -> None:
    await shop.run_as_usual()
    job_id = await shop.submit(waits=waits)
    assert await shop.notices_after(12) == []
    assert (await shop.client.jobs.get(job_id)).status in ("running", "pending")


@pytest.mark.parametrize("suspends", [True, False])
async def test_a_function_is_overdue_only_if_its_task_never_suspends(
    shop: Shop, suspends: bool
) -> None:
    usual = {"seconds": 14 if suspends else 2, "suspends": suspends}
    for _ in range(20):
        await shop.client.submit("render", usual)
    await shop.run_as_usual(count=0, seconds=30 if suspends else 2)
    await shop.client.submit("render", usual | {"seconds": 14})
    assert len(await shop.notices_after(12)) == (0 if suspends else 1)


async def test_a_new_leader_waits_for_the_reports_of_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def usual_run_times(_: object) -> dict[tuple[str, str], float]:
        return {("default", "parent"): 1_000, ("default", "child"): 1_000}

    # A simulated history has no totals.
    monkeypatch.setattr(OverdueAttempts, "_usual_run_times", usual_run_times)
    app = Scheduler(name="shop")

    @app.task()
    async def child(seconds: float) -> None:
        await asyncio.sleep(seconds)

    @app.task()
    async def parent(seconds: float) -> None:
        await (await child.submit(seconds)).result()

    async def overdue_tasks() -> set[str]:
        return {each.task for each in await world.cluster.leader().overdue.find() or ()}

    async with simulated(app, nodes=3) as world:
        # The monotonic clock of a node does not count skipped time.
        world.cluster.loop.clock.is_steady = lambda: False
        await parent.submit(HANGING_S)
        await world.run(130)
        assert await overdue_tasks() == {"child"}
        world.kill_leader()
        await world.run(5)
        for _ in range(20):
            assert "parent" not in await overdue_tasks()
            await world.run(5)
        assert await overdue_tasks() == {"child"}


async def test_alerts_fire_on_request_and_resolve(shop: Shop) -> None:
    alerts = shop.client.alerts
    await shop.run_as_usual()
    await alerts.set("all", "overdue", 1, quiet=0)
    await alerts.set("each", "overdue", 1, task="*", quiet=0)
    await alerts.set("queue", "overdue", 1, queue="default", quiet=0)
    await alerts.set("elsewhere", "overdue", 1, queue="mail")
    await alerts.set("many", "overdue", 2)
    await alerts.set("critical", "problems", 1)
    job_id = await shop.submit(seconds=HANGING_S)
    await asyncio.sleep(50)
    found = [each async for each in alerts.incidents()]
    subjects = {each.alert: each.subject for each in found}
    assert subjects == {"all": None, "each": "export", "queue": "default"}
    assert all(f"job {job_id} on w1 for" in each.text for each in found)
    await shop.client.jobs.cancel(job_id)
    await asyncio.sleep(20)
    assert all([each.over_at async for each in alerts.incidents()])


@pytest.mark.parametrize("hangs_s", [0, HANGING_S])
async def test_an_unreadable_history_gives_no_answer(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, hangs_s: float
) -> None:
    async def refuse(*_: object) -> None:
        await asyncio.sleep(hangs_s)
        raise HistoryError("the disk is gone")

    monkeypatch.setattr(shop.node.history, "totals", refuse)
    await shop.submit(seconds=HANGING_S)
    assert await shop.notices_after(100) == []
    assert await shop.node.overdue.find() is None
