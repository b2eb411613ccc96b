"""Tests that jobs get the OpenTelemetry baggage that the user has named, and no other."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

pytest.importorskip("opentelemetry.sdk")

from opentelemetry import baggage
from opentelemetry.context import attach, detach

from quorate import Context, Scheduler, Worker
from quorate.application.telemetry_observers import WATCHERS
from quorate.integrations.opentelemetry import instrument
from quorate.testing import eager, local_node, run_task

app = Scheduler("http://127.0.0.1:1", name="shop")


@app.task()
def in_thread(number: int) -> dict[str, Any]:
    return dict(baggage.get_all())


@app.task()
async def in_loop(number: int) -> dict[str, Any]:
    return dict(baggage.get_all())


@app.task()
async def durable(number: int, ctx: Context) -> list[Any]:
    await ctx.sleep("pause", 60)
    return [dict(baggage.get_all()), await ctx.call("child", in_loop, number)]


@pytest.fixture(autouse=True)
def instrumented() -> Iterator[None]:
    before = WATCHERS[:]
    instrument(baggage=["tenant", "plan"])
    yield
    WATCHERS[:] = before


@contextmanager
def request_of(tenant: str) -> Iterator[None]:
    personal = baggage.set_baggage("email", "ann@example.org")
    token = attach(baggage.set_baggage("tenant", tenant, personal))
    try:
        yield
    finally:
        detach(token)


@pytest.mark.parametrize("task", [in_thread, in_loop])
def test_a_job_gets_only_the_named_entries_of_its_own_submitter(task: Any) -> None:
    with eager(app, raises=True) as jobs, jobs.held():
        with request_of("a=b, ü"):
            task.submit_sync(1, metadata={"order": "7"})
            task.submit_many_sync([2, 3])
        task.submit_sync(4)
    assert [job.output for job in jobs] == [{"tenant": "a=b, ü"}] * 3 + [{}]
    assert jobs[0].options["metadata"]["order"] == "7"
    assert "example.org" not in repr(jobs)


async def test_a_function_keeps_its_baggage_through_a_sleep_and_passes_it_on() -> None:
    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app):
            with request_of("red"):
                job = await durable.submit(1)
            assert await job.result() == [{"tenant": "red"}] * 2
        await app.close()


def test_nothing_is_passed_on_by_default() -> None:
    instrument()
    with eager(app) as jobs, request_of("red"):
        in_thread.submit_sync(1)
    assert (jobs[0].output, jobs[0].options.get("metadata")) == ({}, None)


@pytest.mark.parametrize(("size", "entries"), [(500, 1), (1, 32)])
def test_baggage_that_does_not_fit_fails_no_submission(size: int, entries: int) -> None:
    with eager(app) as jobs, request_of("x" * size):
        in_thread.submit_sync(1, metadata={f"m{n}": "1" for n in range(entries)})
    assert jobs[0].output == {}


async def test_run_task_asks_no_cluster(caplog: pytest.LogCaptureFixture) -> None:
    assert await run_task(in_loop, 1) == {}
    assert caplog.text == ""


@pytest.mark.parametrize("names", [True, "tenant", [1]])
def test_the_entries_must_be_named(names: Any) -> None:
    with pytest.raises(TypeError, match="write baggage="):
        instrument(baggage=names)
