"""Undos run although the function hangs, and `quorate problems` reports those that cannot."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from first_drafts import running

from quorate import Context, Retry, Scheduler, SyncContext
from quorate.worker import runner

HANG_SECONDS = 20


async def hang() -> None:
    """Ignores every stop, like blocking code, until the worker has abandoned the attempt."""
    loop = asyncio.get_running_loop()
    end = loop.time() + HANG_SECONDS
    while loop.time() < end:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(5)


async def problem_kinds(app: Scheduler) -> list[str]:
    await asyncio.sleep(15)
    return [each.kind for each in await app.client.problems.list()]


@pytest.mark.parametrize("place", ["after the steps", "between the steps", "before the steps"])
@pytest.mark.parametrize("end", ["timeout", "cancelled", "deadline"])
async def test_a_hang_outside_steps(place: str, end: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "HUNG_SECONDS", 3.0)
    refunds: list[int] = []

    async def order(ctx: Context) -> None:
        if place == "before the steps" and ctx.attempt > 1:
            await hang()
        await ctx.with_options(undo=refunds.append).run("reserve", int, 1)
        await ctx.with_options(undo=refunds.append).run("charge", int, 2)
        if place == "between the steps" and ctx.attempt > 1:
            await hang()
        await ctx.run("mail", int)
        await hang()

    options: dict[str, Any] = {"total_timeout": 5} if end == "deadline" else {}
    declare = lambda app: app.task(name="order", max_retries=1, timeout=10, **options)(order)  # noqa: E731
    async with running("node", declare) as app:
        job = await app.submit("order")
        if end == "cancelled":
            await asyncio.sleep(2)
            await job.cancel()
        ended = await job.wait(900)
        is_reported = "undo_failed" in await problem_kinds(app)
        await asyncio.sleep(HANG_SECONDS)
    if place == "before the steps":
        assert (refunds, is_reported) == ([], True)
    else:
        assert (refunds, is_reported, ended.error_type) == ([2, 1], False, end)


@pytest.mark.parametrize(
    ("job_limit", "step_limit", "is_undone"), [(3, 600, True), (None, 2, True), (3, 3, False)]
)
async def test_the_progress_timeout_of_an_undo(
    job_limit: int | None, step_limit: int, is_undone: bool
) -> None:
    deleted: list[int] = []

    async def delete(machine: int) -> None:
        await asyncio.sleep(6)
        deleted.append(machine)

    async def rent(ctx: Context) -> None:
        await ctx.with_options(progress_timeout=step_limit, undo=delete).run("create", int, 7)
        await ctx.sleep("use", "1d")

    async with running(
        "node", lambda app: app.task(name="rent", progress_timeout=job_limit)(rent)
    ) as app:
        job = await app.submit("rent")
        await asyncio.sleep(2)
        await job.cancel()
        await job.wait(900)
        is_reported = "undo_failed" in await problem_kinds(app)
    assert (deleted, is_reported) == ([7] * is_undone, not is_undone)


async def test_a_plain_function_can_run_only_its_undos(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread cannot hang in virtual time, so one failure stands for the hung attempts."""
    monkeypatch.setattr("quorate.application.durable.step_undo.UNDOS_ONLY_AFTER", -2)
    effects: list[Any] = []

    def order(ctx: SyncContext) -> None:
        ctx.with_options(undo=effects.append).run("charge", str, "refund")
        ctx.run("mail", int)
        effects.append("the code that hangs")
        raise ConnectionError

    retry = Retry(base_seconds=100, jitter=False)
    async with running(
        "node", lambda app: app.task(name="order", on_error="fail", retry=retry)(order)
    ) as app:
        job = await app.submit("order")
        await asyncio.sleep(5)
        await job.cancel()
        assert (await job.wait(60)).status == "cancelled"
    assert effects == ["the code that hangs", "refund"]
