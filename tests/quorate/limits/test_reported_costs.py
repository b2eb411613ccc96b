"""`ctx.used` charges a key's rate once for the work that a job reports."""

import asyncio
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest

from cluster.api.workers.stream_websocket import WorkerConnection
from cluster.machine.stored.limits.rows import LimitSubject, Rate
from cluster.machine.stored.limits.tables.rate_limiters import RateLimiters
from quorate import BeginAgain, Context, JobFailed, NonRetryable, RetryLater, Scheduler, SyncContext
from quorate.wire import frames
from quorate.worker.actual_cost_reporting import CostReporter
from tests.quorate.application_site import Site, site

__all__ = ["site"]  # a fixture

KEYS = {"tokens": "model"}
ESTIMATE = {"tokens": 500}


@pytest.fixture
def charged(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The units that the rate limiters are charged, in order."""
    found: list[int] = []
    add_debt = RateLimiters._add_debt

    def note(self: RateLimiters, subject: LimitSubject, rate: Rate, units: int, now: int) -> object:
        found.append(units)
        return add_debt(self, subject, rate, units, now)

    monkeypatch.setattr(RateLimiters, "_add_debt", note)
    return found


def limited(site: Site) -> Scheduler:
    app = site.app()
    app.limit("tokens", rate="100000/m")
    return app


@pytest.mark.usefixtures("quick_suspension")
@pytest.mark.parametrize("is_blocking", [False, True])
async def test_a_replay_does_not_charge_the_history_again(
    site: Site, charged: list[int], is_blocking: bool
) -> None:
    app, turns = limited(site), [2000, 2000, 2000, 2000, 1]

    async def chat(ctx: Context) -> int:
        total = 0
        for turn, tokens in enumerate(turns):
            await ctx.sleep(("pause", turn), "5s")
            total += await ctx.run(("model", turn), int, tokens)
            ctx.used("tokens", total)
        return ctx.attempt

    def blocking_chat(ctx: SyncContext) -> int:
        total = 0
        for turn, tokens in enumerate(turns):
            ctx.sleep(("pause", turn), "5s")
            total += ctx.run(("model", turn), int, tokens)
            ctx.used("tokens", total)
        return ctx.attempt

    app.task("chat", keys=KEYS, costs=ESTIMATE)(blocking_chat if is_blocking else chat)
    await site.start(app)
    job = await site.client.submit("chat", keys=KEYS, costs=ESTIMATE)
    assert await job.result(timeout=3600) == 6
    assert charged == [500, 1500, 2000, 2000, 2000, 1]


async def test_a_function_total_also_replaces_the_estimate_of_a_retry(
    site: Site, charged: list[int]
) -> None:
    app = limited(site)

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def chat(ctx: Context) -> None:
        ctx.used("tokens", await ctx.run("first", int, 2000))
        await ctx.run("save", int, 0)
        if ctx.attempt == 1:
            raise RetryLater(10)
        ctx.used("tokens", 2000 + await ctx.run("second", int, 700))

    await site.start(app)
    await (await chat.submit()).result(timeout=600)
    assert charged == [500, 1500, 500, 200]


async def test_a_restarted_function_counts_from_zero(site: Site, charged: list[int]) -> None:
    app = limited(site)

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def chat(turn: int, ctx: Context) -> None:
        ctx.used("tokens", await ctx.run("model", int, 2000))
        if turn == 1:
            raise BeginAgain(2)

    await site.start(app)
    await (await chat.submit(1)).result(timeout=600)
    assert charged == [500, 1500, 500, 1500]


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, [500, 1500, 500, -500]), ({"payload": {"tokens": 700}}, [500, 1500, 500, 200])],
)
async def test_a_manual_retry_counts_from_zero_if_it_discards_steps(
    site: Site, charged: list[int], options: dict[str, Any], expected: list[int]
) -> None:
    app = limited(site)
    app.limit("tokens", "model", rate="100000/m", budget="100000/month")

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def chat(tokens: int, ctx: Context) -> None:
        total = await ctx.run("model", int, tokens)
        ctx.used("tokens", total)
        if ctx.attempt == 1:
            raise NonRetryable("the answer is wrong")
        await ctx.run("save", int, 0)
        ctx.used("tokens", total)

    await site.start(app)
    job = await chat.submit(2000)
    with pytest.raises(JobFailed):
        await job.result(timeout=600)
    await site.client.jobs.retry(job.id, **options)
    await job.result(timeout=600)
    assert charged == expected
    assert (await site.client.limits.get("tokens", "model")).spent == sum(expected)


async def test_the_last_of_many_reports_counts(site: Site, charged: list[int]) -> None:
    app = limited(site)

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def count(ctx: Context) -> None:
        for total in range(100):
            ctx.used("tokens", total)
            await asyncio.sleep(0)

    await site.start(app)
    await (await count.submit()).result(timeout=600)
    assert sum(charged) == 99


async def test_a_refund_keeps_the_estimate_of_the_retry(site: Site) -> None:
    app, calls = site.app(), list[float]()
    app.limit("tokens", rate="500/10s")

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def ask(ctx: Context) -> None:
        if ctx.attempt == 1:
            ctx.used("tokens", 0)
            raise RetryLater(30)
        calls.append(asyncio.get_running_loop().time())

    await site.start(app)
    began = asyncio.get_running_loop().time()
    for job in [await ask.submit() for _ in range(6)]:
        await job.result(timeout=600)
    assert calls[0] - began < 31, "the refused attempts were not refunded"
    assert calls[-1] - began < 90
    assert min(later - earlier for earlier, later in pairwise(calls)) >= 10


@pytest.mark.parametrize(("case", "requests"), [("stream", 0), ("older node", 1), ("lost", 1)])
async def test_a_report_needs_a_request_only_if_the_stream_fails(
    site: Site, charged: list[int], monkeypatch: pytest.MonkeyPatch, case: str, requests: int
) -> None:
    app = limited(site)

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def ask(ctx: Context) -> None:
        ctx.used("tokens", 800)

    if case == "older node":
        monkeypatch.setattr(frames, "OF_NODES", {*frames.OF_NODES} - {frames.COSTS})
    if case == "lost":
        monkeypatch.setattr(WorkerConnection, "_on_costs", lambda own, _: own.close_moved(None))
    send = CostReporter._send_request
    with mock.patch.object(CostReporter, "_send_request", autospec=True, side_effect=send) as sent:
        await site.start(app)
        job = await site.client.submit("ask", keys=KEYS, costs=ESTIMATE)
        await job.result(timeout=60)
    assert (charged, sent.call_count) == ([500, 300], requests)


@pytest.mark.parametrize(("key", "amount"), [("other", 1), ("k" * 200, 1), ("tokens", 1 << 70)])
async def test_an_invalid_report_is_logged_with_its_reason(
    site: Site, charged: list[int], caplog: pytest.LogCaptureFixture, key: str, amount: int
) -> None:
    app = limited(site)

    @app.task(keys=KEYS, costs=ESTIMATE)
    async def ask(ctx: Context) -> int:
        ctx.used(key, amount)
        return ctx.attempt

    await site.start(app)
    job = await site.client.submit("ask", keys=KEYS, costs=ESTIMATE)
    assert await job.result(timeout=60) == 1
    assert charged == [500]
    assert "could not be reported" in caplog.text
