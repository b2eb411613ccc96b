"""A cached job may not read a logical time that its cache key does not cover."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

from quorate import Context, JobFailed, Scheduler, Worker, sensors
from quorate.testing import eager, local_node

TIME = {"nominal_at": "2027-01-02T00:00:00Z", "interval_start": "2027-01-01T00:00:00Z"}
READS = ["run_date", "nominal_at", "data_interval", "schedule_id", "schedule_run", "previous_run"]


def define_tasks(app: Scheduler) -> None:
    @app.task(name="read", cache="1h", max_retries=3)
    async def read(ctx: Context, what: str) -> str:
        if hasattr(sensors, what):
            getattr(sensors, what)(app, "other")
        return str(getattr(ctx, what))

    @app.task(name="pass_on", cache="1h")
    async def pass_on(ctx: Context) -> str:
        return await ctx.call("read", read.with_options(cache=0), "run_date")

    @app.task(name="report", max_retries=0)
    async def report(ctx: Context, what: str, options: dict[str, Any]) -> Any:
        if what == "pass_on":
            return await ctx.call("pass_on", pass_on)
        handle = await read.submit(what, **options)
        try:
            return await handle.result()
        except JobFailed as error:
            return f"attempt {(await handle.job()).attempt}: {error}"


@pytest.fixture(params=["eager", "stream", "poll"])
async def app(request: pytest.FixtureRequest) -> AsyncIterator[Scheduler]:
    async with AsyncExitStack() as stack:
        is_eager = request.param == "eager"
        url = "http://127.0.0.1:1" if is_eager else await stack.enter_async_context(local_node())
        app = Scheduler(url, name="shop")
        stack.push_async_callback(app.close)
        define_tasks(app)
        if is_eager:
            stack.enter_context(eager(app))
        else:
            await stack.enter_async_context(Worker(app, protocol=request.param, grace=0))
        yield app


async def report(app: Scheduler, what: str, **options: Any) -> Any:
    payload = {"what": what, "options": options}
    body = {"name": "report", "payload": payload, "logical_time": TIME}
    job = await app.client.transport.json("POST", "/v1/jobs", body)
    return await app.handle(job["id"]).result(30)


async def test_reading_the_time_fails_the_job_without_retries(app: Scheduler) -> None:
    results = [await report(app, what) for what in READS]
    results.append(await report(app, "run_date", key="rates"))
    for result in results:
        assert result.startswith("attempt 1: ")
        assert "Pass the date as an argument" in result


async def test_correct_programs_are_not_refused(app: Scheduler) -> None:
    assert await (await app.submit("read", "nominal_at")).result(30) == "None"
    assert await report(app, "run_date", cache=0) == "2027-01-02"
    assert await report(app, "run_date", key="rates-2027-01-02") == "2027-01-02"
    assert await report(app, "pass_on") == "2027-01-02"


async def test_a_cached_task_reads_the_time_of_its_own_schedule() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    dates = set()

    @app.task(cache="1h")
    async def daily(ctx: Context) -> None:
        dates.add(ctx.run_date)

    with eager(app) as jobs:
        await app.client.schedules.create("daily", every="1d")
        jobs.advance("2d")
    assert len(dates) == 2
