"""Tests of durable functions and other jobs when the storage for step results is full."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from cluster.actors import durable_step_backpressure as step_room
from cluster.actors.maintenance import dead_letter_pruner
from cluster.machine.stored.durable.tables import functions
from quorate import Context, JobFailed, NonRetryable, Scheduler, Worker
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.testing import local_node

LEAVES = SuspendTimeouts(0.01, 0.01, 0.0)
LIMIT_BYTES = 40_000
TEXT = "x" * 200  # With its record it takes a hundredth of the limit.


@pytest.fixture
async def app(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> AsyncIterator[Scheduler]:
    monkeypatch.setattr(functions, "BYTES_MAX", LIMIT_BYTES)
    monkeypatch.setattr(step_room, "PAUSE_SECONDS_MIN", 0.2)
    monkeypatch.setattr(dead_letter_pruner, "CHECK_EVERY_MS", 0)
    async with local_node(**getattr(request, "param", {})) as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        await scheduler.client.upgrade()
        yield scheduler
        await scheduler.close()


async def get(app: Scheduler, path: str) -> str:
    return (await app.client.transport.request("GET", path)).body.decode()


async def eventually(check: Callable[[], Awaitable[Any]]) -> None:
    async with asyncio.timeout(30):
        while not await check():  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def until_why(app: Scheduler, job_id: str, words: str) -> None:
    async def says_so() -> bool:
        return words in await get(app, f"/v1/jobs/{job_id}/why")

    await eventually(says_so)


async def metric(app: Scheduler, name: str) -> float:
    return float(re.findall(rf"^{name} (\S+)", await get(app, "/metrics"), re.MULTILINE)[0])


@pytest.mark.parametrize("patience", [SuspendTimeouts(), LEAVES], ids=["stays", "leaves"])
async def test_new_functions_wait_while_other_jobs_and_woken_functions_go_on(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch, patience: SuspendTimeouts
) -> None:
    monkeypatch.setattr(Store, "suspend_timeouts", patience)
    paid: list[str] = []

    @app.task(max_retries=0)
    async def talk(name: str, turns: int, ctx: Context) -> str:
        for turn in range(turns):
            await ctx.run(("turn", turn), lambda: paid.append(name) or TEXT)
        await ctx.event("wait", name, timeout="1h")
        return await ctx.run("last", lambda: name)

    @app.task()
    async def plain() -> int:
        return 7

    async with Worker(app, slots=1):
        assert json.loads(await get(app, "/readyz")) == {"status": "ok"}
        old = await talk.submit("old", 66)
        await until_why(app, old.id, "event old")
        new = await talk.submit("new", 1)
        leaves = patience is LEAVES
        await until_why(app, new.id, "first step has not started" if leaves else "short of room")
        assert await (await plain.submit()).result(30) == 7
        ready = json.loads(await get(app, "/readyz"))
        assert ready["status"] == "ok"
        assert "new durable functions wait" in ready["warnings"][0]
        assert await metric(app, "quorate_step_results_fill_ratio") >= 1
        assert "new" not in paid
        await app.client.events.send("old")
        assert await old.result(30) == "old"
        await app.client.events.send("new")
        assert await new.result(30) == "new"
    assert paid.count("new") == 1
    assert json.loads(await get(app, "/readyz")) == {"status": "ok"}


async def test_every_step_that_ran_is_saved_when_a_function_reaches_the_limit(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    paid: list[int] = []

    @app.task(max_retries=0)
    async def grow(ctx: Context) -> None:
        for turn in range(100):
            await ctx.run(("turn", turn), lambda turn=turn: paid.append(turn) or TEXT)

    async with Worker(app, slots=1):
        job = await grow.submit()
        await until_why(app, job.id, "it cannot start a step")
        await (await app.submit("simulate")).result(30)  # The only slot is free.
        assert len(json.loads(await get(app, f"/v1/jobs/{job.id}/steps"))["items"]) == len(paid)
        assert "no further step starts" in await get(app, "/readyz")
        monkeypatch.setattr(functions, "BYTES_MAX", 10 * LIMIT_BYTES)
        await job.result(30)
    assert paid == [*range(100)]


async def test_a_result_that_does_not_fit_waits_without_its_slot(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.application.durable.function_attempt.FULL_PAUSE_SECONDS", 0.1)
    paid: list[int] = []

    @app.task(max_retries=0)
    async def large(ctx: Context) -> int:
        return len(await ctx.run("many", lambda: paid.append(1) or [0] * 100))

    @app.task()
    async def plain() -> int:
        return len(paid)

    monkeypatch.setattr(functions, "BYTES_MAX", 300)
    async with Worker(app, slots=1):
        job = await large.submit()
        await eventually(lambda: asyncio.sleep(0, paid))
        assert await (await plain.submit()).result(30) == 1
        monkeypatch.setattr(functions, "BYTES_MAX", 10 * LIMIT_BYTES)
        assert await job.result(30) == 100
    assert paid == [1]


async def test_no_dead_letter_is_dropped_unless_a_limit_is_set(app: Scheduler) -> None:
    @app.task(max_retries=0)
    async def work(ctx: Context) -> None:
        await ctx.run("turn", lambda: TEXT)
        raise NonRetryable("for good")

    failed = 0
    async with Worker(app, slots=1):
        while await metric(app, "quorate_step_results_fill_ratio") < 0.95:
            assert (await (await work.submit()).wait(30)).status == "failed"
            failed += 1
            assert await metric(app, "dead_letters_total") == failed


@pytest.mark.parametrize("app", [{"dead_letters_max": 1_000}], indirect=True)
async def test_the_oldest_dead_letters_make_room_for_live_functions(app: Scheduler) -> None:
    @app.task(max_retries=0)
    async def work(fails: bool, ctx: Context) -> str:
        for turn in range(5):
            await ctx.run(("turn", turn), lambda: TEXT)
        if fails:
            raise NonRetryable("for good")
        return "done"

    async with Worker(app, slots=1):
        dead = [await work.submit(True) for _ in range(20)]
        for job in dead:
            with pytest.raises(JobFailed):
                await job.result(30)
        assert await (await work.submit(False)).result(30) == "done"
    dropped = await metric(app, "quorate_dead_letters_dropped")
    assert 0 < dropped < 20
    assert await metric(app, "dead_letters_total") == 20 - dropped
    assert len(json.loads(await get(app, f"/v1/jobs/{dead[-1].id}/steps"))["items"]) == 5


async def test_a_step_beyond_the_last_one_allowed_does_not_run(
    app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.application.durable.step_runner.STEPS_MAX", 3)
    paid: list[int] = []

    @app.task(max_retries=0)
    async def endless(ctx: Context) -> None:
        for turn in range(5):
            await ctx.run(("turn", turn), paid.append, turn)

    async with Worker(app):
        with pytest.raises(JobFailed, match="was not started"):
            await (await endless.submit()).result(30)
    assert paid == [0, 1, 2]


async def test_functions_that_have_all_reached_the_limit_finish_in_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The first steps alone fill the room, and no function ends without three more."""
    monkeypatch.setattr(step_room, "PAUSE_SECONDS_MIN", 0.1)
    monkeypatch.setattr(step_room, "PERMITS_MAX", 2)
    all_begun, paid = asyncio.Barrier(10), list[tuple[int, int]]()

    async def pay(number: int, turn: int) -> str:
        if not turn:
            await all_begun.wait()
        paid.append((number, turn))
        return "x" * 100_000

    async with local_node(step_results_max_mb=1) as url:
        app = Scheduler(url, name="shop", retry_seconds=10)
        await app.client.upgrade()

        @app.task(max_retries=0)
        async def talk(number: int, ctx: Context) -> None:
            for turn in range(4):
                await ctx.run(("turn", turn), pay, number, turn)

        async with Worker(app, slots=10):
            for job in [await talk.submit(number) for number in range(10)]:
                await job.result(15)
        await app.close()
    assert sorted(paid) == [(number, turn) for number in range(10) for turn in range(4)]
