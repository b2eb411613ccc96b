"""A `total_timeout` lets a running step that has an undo finish, and stops any other step."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context, SyncContext
from quorate.worker.runner import Runner
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


async def place_order(shop: Shop, *, is_last: bool = False, waits_first: bool = False) -> Any:
    """Returns the ended job. The deadline passes after 4 seconds, and a charge takes 20."""

    async def charge() -> None:
        shop.done.append("charge")
        await asyncio.sleep(20)

    async def order(ctx: Context) -> None:
        if waits_first:
            await ctx.sleep("pause", 2)
        await ctx.with_options(undo=lambda _: shop.effect("refund")).run("pay", charge)
        if not is_last:
            await shop.step("ship")

    await shop.begin(order, total_timeout=4)
    await asyncio.sleep(60)
    return await shop.job.job()


@pytest.mark.parametrize("max_retries", [0, 3])
@pytest.mark.parametrize("where", [{}, {"is_last": True}, {"waits_first": True}])
async def test_the_step_runs_once_and_is_undone(
    shop: Shop, max_retries: int, where: dict[str, bool]
) -> None:
    shop.options = {"max_retries": max_retries}
    job = await place_order(shop, **where)
    assert shop.done == ["charge", "refund"]
    assert (job.status, job.error_type) == ("failed", "deadline")


async def test_the_attempt_keeps_its_own_timeout(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    shop.options = {"timeout": 10, "max_retries": 0}
    job = await place_order(shop)
    assert "ran longer than its timeout of 10 s" in caplog.text
    assert job.status == "failed"


async def test_a_function_without_clean_up_is_interrupted(shop: Shop) -> None:
    shop.options = {"clean_up": False}
    job = await place_order(shop)
    assert shop.done == ["charge"]
    assert job.status == "failed"


@pytest.mark.parametrize("max_retries", [0, 3])
async def test_a_worker_that_stops_at_the_deadline_loses_no_undo(
    shop: Shop, max_retries: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Workers of 0.7.0 do so."""
    monkeypatch.setattr(Runner, "postpone_deadline", lambda *_: None)
    shop.options = {"max_retries": max_retries}

    async def order(ctx: Context) -> None:
        await shop.step("charge", undo="refund")
        await ctx.run("pack", asyncio.sleep, 20)

    await shop.begin(order, total_timeout=4)
    await asyncio.sleep(60)
    job = await shop.job.job()
    assert shop.done == ["charge", "refund"]
    assert (job.status, job.error_type) == ("failed", "deadline")


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation()
async def test_a_plain_function_finishes_its_step_too(
    cluster: ObservedCluster, protocol: str
) -> None:
    effects: list[str] = []

    def charge() -> None:
        effects.append("charge")
        time.sleep(20)

    @cluster.app.task()
    def order(ctx: SyncContext) -> None:
        ctx.with_options(undo=lambda _: effects.append("refund")).run("pay", charge)
        ctx.run("ship", effects.append, "ship")

    await cluster.start_worker(protocol=protocol)
    job = await order.submit(total_timeout=4)
    assert (await cluster.finished(job.id))["error_type"] == "deadline"
    assert effects == ["charge", "refund"]


@pytest.mark.parametrize("follows_undo", [False, True])
@simulation()
async def test_a_step_without_an_undo_is_stopped_at_the_deadline(
    cluster: ObservedCluster, follows_undo: bool
) -> None:
    effects: list[str | None] = []

    @cluster.app.task()
    def order(ctx: SyncContext) -> None:
        def pack() -> None:
            while not ctx.cancelled:
                time.sleep(0.1)
            effects.append(ctx.stop_reason)

        if follows_undo:
            ctx.with_options(undo=lambda _: effects.append("refund")).run("pay", str)
        ctx.run("pack", pack)

    await cluster.start_worker()
    job = await order.submit(total_timeout=4)
    assert (await cluster.finished(job.id))["error_type"] == "deadline"
    assert effects[0] == "timeout"
    assert effects.count("refund") == follows_undo


async def test_a_parallel_step_is_stopped_once_the_step_with_an_undo_has_ended(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        async def pack() -> None:
            try:
                await asyncio.sleep(40)
            finally:
                shop.done.append(str(ctx.stop_reason))

        undoable = ctx.with_options(undo=lambda _: shop.effect("refund"))
        await asyncio.gather(undoable.run("pay", asyncio.sleep, 20), ctx.run("pack", pack))

    await shop.begin(order, total_timeout=4)
    await asyncio.sleep(30)
    assert shop.done == ["timeout", "refund"]
    assert (await shop.job.job()).error_type == "deadline"
