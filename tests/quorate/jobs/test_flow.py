"""Tests how a job controls its own execution: `RetryLater`, checkpoints, steps and stop reasons."""

import asyncio
import math
import sys
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

import pytest

from quorate import Context, RetryLater, Scheduler, Worker
from quorate.application.attempts.checkpoints import CheckpointTooLarge
from quorate.application.attempts.exception_reports import retry_after_ms
from quorate.clients.durations import Duration
from quorate.errors import PayloadInvalid
from quorate.testing import ContextStub, local_node

pytestmark = pytest.mark.usefixtures("forked")

MODULE = """
import functools
from quorate import Context, RetryLater, Scheduler

app = Scheduler(name="shop")

@app.task(kind="process", max_retries=0)
def pages(ctx: Context) -> list[int]:
    done = ctx.last_checkpoint or []
    ctx.checkpoint([*done, len(done)])
    if len(done) < 2:
        raise RetryLater(0)
    return ctx.last_checkpoint

def plain(function):
    return functools.wraps(function)(lambda *args, **named: function(*args, **named))

@app.task()
@plain
async def double(number: int) -> int:
    return 2 * number
"""


@pytest.fixture
async def app() -> AsyncIterator[Scheduler]:
    async with local_node() as url:
        scheduler = Scheduler(url, name="shop", retry_seconds=10)
        yield scheduler
        await scheduler.close()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_a_deferred_job_uses_no_retry_and_resumes_from_its_checkpoint(
    app: Scheduler, protocol: Literal["stream", "poll"]
) -> None:
    @app.task(max_retries=0)
    async def pages(ctx: Context) -> list[int]:
        done = ctx.last_checkpoint or []
        ctx.checkpoint([*done, ctx.attempt])
        if ctx.attempt < 4:
            raise RetryLater(0, "busy")
        return [*done, ctx.attempt]

    async with Worker(app, protocol=protocol):
        job = await pages.submit()
        assert await job.result(60) == [1, 2, 3, 4]
    events = [event.event for event in await app.client.jobs.timeline(job.id)]
    assert events.count("postponed") == 3


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_process_task_defers_and_resumes_too(
    app: Scheduler, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "flow_tasks.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    import flow_tasks  # type: ignore[import-not-found]

    flow_tasks.app.use_nodes(app.nodes)
    async with Worker(flow_tasks.app, processes=1):
        job = await flow_tasks.pages.submit()
        assert await job.result(60) == [0, 1, 2]
        decorated = await flow_tasks.double.submit(4)
        assert await decorated.result(60) == 8
    await flow_tasks.app.close()
    del sys.modules["flow_tasks"]


async def test_another_worker_resumes_an_interrupted_step(app: Scheduler) -> None:
    at = asyncio.Event()

    @app.task()
    async def upload(parts: list[str], ctx: Context) -> list[str]:
        sent = []
        with ctx.step("upload") as step:
            for part in step.rest(parts):
                sent.append(part)
                if part == "c" and ctx.attempt == 1:
                    at.set()
                    await asyncio.Event().wait()
        return sent

    first = Worker(app, name="first", grace=0)
    async with first:
        job = await upload.submit(["a", "b", "c", "d"])
        async with asyncio.timeout(60):
            await at.wait()
    async with Worker(app, name="second"):
        assert await job.result(60) == ["c", "d"]


@pytest.mark.parametrize("reason", ["timeout", "cancelled", "shutdown"])
@pytest.mark.usefixtures("no_pauses")
async def test_a_job_knows_why_it_has_to_stop(app: Scheduler, reason: str) -> None:
    began, seen = asyncio.Event(), []

    @app.task(max_retries=0)
    async def waits(ctx: Context) -> None:
        began.set()
        try:
            await asyncio.Event().wait()
        finally:
            seen.append(ctx.stop_reason)

    async with Worker(app, grace=0.01):
        job = await waits.submit(timeout=0.1 if reason == "timeout" else 60)
        async with asyncio.timeout(60):
            await began.wait()
        if reason == "cancelled":
            await job.cancel()
        if reason != "shutdown":
            await job.wait(60)
    assert seen == [reason]


def test_steps_are_done_once_and_hand_on_their_results() -> None:
    def job(ctx: Context, fails_at: int) -> tuple[Any, list[int]]:
        seen = []
        with ctx.step("find") as find:
            if not find.is_done:
                find.result = ctx.attempt
        with ctx.step("send") as send:
            for number in send.rest(range(4)):
                if number == fails_at:
                    raise ValueError
                seen.append(number)
        ctx.checkpoint("state of its own")
        return find.result, seen

    first = ContextStub()
    with pytest.raises(ValueError):
        job(first, 2)
    second = ContextStub(attempt=2, after=first)
    assert job(second, 9) == (1, [2, 3])
    third = ContextStub(attempt=3, after=second)
    assert third.last_checkpoint == "state of its own"
    assert job(third, 9) == (1, [])


def test_an_invalid_checkpoint_is_refused_and_the_previous_one_is_kept() -> None:
    ctx = ContextStub()
    ctx.checkpoint({"page": 1})
    with pytest.raises(CheckpointTooLarge, match="the limit is 16384"):
        ctx.checkpoint("x" * 17_000)
    with pytest.raises(PayloadInvalid):
        ctx.checkpoint(object())
    assert ctx.last_checkpoint == {"page": 1}


@pytest.mark.parametrize(
    ("said", "seconds"),
    [
        ("30", 30), ("2m", 120), (timedelta(minutes=1), 60), (-0.01, 0), ("-5", 0), (0, 0),
        (90_000, 86_400), (math.inf, 86_400),
    ],
)  # fmt: skip
def test_retry_later_accepts_every_form_of_duration(said: Duration, seconds: float) -> None:
    assert RetryLater(said).retry_after_seconds == seconds
    own = ConnectionError("throttled")
    own.retry_after_seconds = said  # type: ignore[attr-defined]
    assert retry_after_ms(own) == seconds * 1000


def test_a_header_says_when_a_job_runs_again() -> None:
    assert RetryLater("Wed, 21 Oct 2015 07:28:00 GMT").retry_after_seconds == 0
    assert RetryLater("Wed, 21 Oct 2099 07:28:00 GMT").retry_after_seconds == 86_400
    assert RetryLater(None).retry_after_seconds == 60  # The header was missing.
    own = ConnectionError("throttled")
    own.retry_after_seconds = "Wed, 21 Oct 2015 07:28:00 GMT"  # type: ignore[attr-defined]
    assert retry_after_ms(own) == 0


def test_retry_later_refuses_an_invalid_duration() -> None:
    for wrong in ("soon", math.nan, True):
        with pytest.raises(ValueError):
            RetryLater(wrong)
