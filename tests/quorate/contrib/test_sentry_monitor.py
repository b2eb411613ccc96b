"""Tests that a run is one check-in of Sentry, however often its job waits."""

import asyncio
import time
from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("sentry_sdk")

import sentry_sdk
from observed_nodes import ObservedCluster, simulation
from sentry_sdk.transport import Transport

from quorate import Context, RetryLater, Scheduler, SyncContext
from quorate.integrations.sentry import monitor
from quorate.testing import simulated

app = Scheduler("http://127.0.0.1:1", name="shop")


@app.task(max_retries=1, timeout=30)
@monitor("nightly", {"max_runtime": 90})
async def nightly(how: str, ctx: Context) -> None:
    if how == "sleeps":
        await ctx.sleep("pause", 600)
    if ctx.attempt > 1:
        return
    if how == "postpones":
        raise RetryLater(60)
    if how == "hangs":
        await asyncio.sleep(60)
    raise ValueError(how)


@app.task()
@monitor("blocking")
def blocking(how: str, ctx: SyncContext) -> None:
    ctx.sleep("pause", 600)


@pytest.fixture
def statuses() -> Iterator[dict[str, list[str]]]:
    """The statuses that Sentry receives for each check-in."""
    received: dict[str, list[str]] = {}

    class Recorder(Transport):
        def capture_envelope(self, envelope: Any) -> None:
            for item in envelope.items:
                event = item.payload.json
                received.setdefault(event["check_in_id"], []).append(event["status"])

    client = sentry_sdk.Client(
        "http://key@127.0.0.1/1",
        transport=Recorder,
        release="1",
        default_integrations=False,
        enable_backpressure_handling=False,
    )
    sentry_sdk.get_global_scope().set_client(client)
    yield received
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


WAITED = [["in_progress", "in_progress", "ok"]]
RETRIED = [["in_progress", "error"], ["in_progress", "ok"]]


@pytest.mark.parametrize(
    ("task", "how", "expected"),
    [
        (nightly, "sleeps", WAITED),
        (blocking, "sleeps", WAITED),
        (nightly, "postpones", WAITED),
        (nightly, "fails", RETRIED),
        (nightly, "hangs", RETRIED),
    ],
)
async def test_only_a_failure_is_an_error(
    statuses: dict[str, list[str]], task: Any, how: str, expected: list[list[str]]
) -> None:
    async with simulated(app):
        for _ in range(2):
            await (await task.submit(how)).result()
    assert [*statuses.values()] == expected * 2


@pytest.mark.parametrize("kind", ["plain", "async"])
@simulation()
async def test_a_retry_by_hand_is_a_new_check_in(
    cluster: ObservedCluster, statuses: dict[str, list[str]], kind: str
) -> None:
    def export(ctx: Context) -> None:
        if ctx.attempt <= 2:
            raise ValueError
        if ctx.attempt == 3:
            raise RetryLater(1)

    async def export_async(ctx: Context) -> None:
        export(ctx)

    function = monitor("export")(export if kind == "plain" else export_async)
    task = cluster.app.task(max_retries=0)(function)
    await cluster.start_worker()
    job = await task.submit()
    for _ in range(2):
        await job.wait()
        await cluster.app.client.jobs.retry(job.id)
    await job.result()
    assert [*statuses.values()] == [["in_progress", "error"]] * 2 + WAITED


def test_each_call_outside_a_job_is_a_check_in(statuses: dict[str, list[str]]) -> None:
    double = monitor("plain")(lambda number: 2 * number)
    assert [double(1), double(2)] == [2, 4]
    assert [*statuses.values()] == [["in_progress", "ok"]] * 2


@pytest.mark.parametrize(
    ("on_shutdown", "expected"), [("requeue", WAITED), ("fail", [["in_progress", "error"]])]
)
@simulation()
async def test_a_job_that_is_cut_short_is_not_ok(
    cluster: ObservedCluster,
    statuses: dict[str, list[str]],
    on_shutdown: Any,
    expected: list[list[str]],
) -> None:
    @cluster.app.task(on_shutdown=on_shutdown)
    @monitor("export")
    def export(ctx: Context) -> None:
        while ctx.attempt == 1 and not ctx.cancelled:
            time.sleep(0.1)

    job = await export.submit()
    worker = await cluster.start_worker(grace=0.25)
    await cluster.until(lambda: statuses)
    worker.stop()
    await worker.task
    await cluster.start_worker()
    await job.wait(60)
    assert [*statuses.values()] == expected
