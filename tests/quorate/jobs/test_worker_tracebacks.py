"""The caller of a failed job sees where it has failed, on a cluster and under the test kit."""

import asyncio
import traceback
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import pytest

from quorate import (
    Context,
    JobFailed,
    PayloadInvalid,
    Scheduler,
    Secret,
    SyncContext,
    Worker,
    WorkflowFailed,
)
from quorate.testing import eager, local_node


def parse_row() -> None:
    raise ValueError("bad row")


async def fail_with(error: Exception) -> None:
    raise error


def declare(app: Scheduler) -> dict[str, Any]:
    @app.task(max_retries=0)
    async def plain(ctx: Context) -> None:
        ctx.log("a line of the log")
        parse_row()

    @app.task(max_retries=0)
    async def chained() -> None:
        try:
            parse_row()
        except ValueError as error:
            raise KeyError("import") from error

    @app.task(max_retries=0)
    async def in_step(ctx: Context) -> None:
        await ctx.run("parse", parse_row)

    @app.task(max_retries=0)
    async def caller(ctx: Context) -> None:
        await ctx.call("call", plain)

    @app.task(max_retries=0)
    def plain_caller(ctx: SyncContext) -> None:
        ctx.call("call", caller)

    @app.task(max_retries=0)
    async def group() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(fail_with(ValueError("first")))
            tasks.create_task(fail_with(ExceptionGroup("inner", [KeyError("second")])))

    @app.task(max_retries=0)
    async def unrelated(ctx: Context) -> None:
        try:
            parse_row()
        except ValueError:
            ctx.logger.exception("ignored")
        raise PayloadInvalid("no such customer")

    @app.task(max_retries=0)
    async def leaks(token: str) -> None:
        raise ExceptionGroup("logins", [ValueError(token)])

    flow = app.workflow("flow")

    @flow.task(max_retries=0)
    async def step() -> None:
        parse_row()

    fan_out = app.workflow("fan_out")

    @fan_out.task()
    async def items() -> list[int]:
        return [1]

    @fan_out.task(each=items, max_retries=0)
    async def item(number: int) -> None:
        parse_row()

    return {**app.tasks, "flow": flow, "fan_out": fan_out}


@pytest.fixture(params=["cluster", "kit"])
async def work(request: pytest.FixtureRequest) -> AsyncIterator[dict[str, Any]]:
    async with AsyncExitStack() as stack:
        if request.param == "kit":
            app = Scheduler(name="shop")
            declared = declare(app)
            stack.enter_context(eager(app))
        else:
            url = await stack.enter_async_context(local_node(encryption_key="ab" * 32))
            app = Scheduler(url, name="shop")
            stack.push_async_callback(app.close)
            declared = declare(app)
            await stack.enter_async_context(Worker(app))
        yield declared


async def failure_of(submitted: Any, *arguments: Any) -> tuple[Exception, str]:
    with pytest.raises((JobFailed, WorkflowFailed)) as raised:
        await (await submitted.submit(*arguments)).result(60)
    return raised.value, "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    "name", ["plain", "chained", "in_step", "caller", "plain_caller", "flow", "fan_out"]
)
async def test_the_caller_sees_the_line_that_raised(work: dict[str, Any], name: str) -> None:
    error, shown = await failure_of(work[name])
    assert 'in parse_row\n    raise ValueError("bad row")' in shown
    assert "a line of the log" not in shown and "Traceback" not in str(error)


async def test_the_errors_of_a_group_are_in_the_message(work: dict[str, Any]) -> None:
    error, shown = await failure_of(work["group"])
    assert str(error).endswith("(2 sub-exceptions): ValueError: first; KeyError: 'second'")
    assert "in fail_with" in shown


async def test_a_logged_exception_is_not_taken_for_the_cause(work: dict[str, Any]) -> None:
    error, _ = await failure_of(work["unrelated"])
    assert error.__cause__ is None


async def test_secrets_stay_masked(work: dict[str, Any]) -> None:
    secret = "correct-horse-battery"
    await work["leaks"].app.client.secrets.set("token", secret, tasks=["leaks"])
    error, shown = await failure_of(work["leaks"], Secret("token"))
    assert "ValueError: " in str(error) and "in leaks" in shown
    assert secret not in shown
