"""One attempt of a task in the process of its test, as a worker runs it."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Coroutine
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

from ..application.context import CURRENT
from ..application.durable.unawaited_calls import cause_of
from ..application.task_kinds import ELSEWHERE
from ..errors import PayloadInvalid, RetryLater
from ..executors import Executor, Tools, executor_of
from ..executors.async_function import AsyncFunction
from ..executors.thread_function import ThreadFunction

if TYPE_CHECKING:
    from ..application.tasks import Task
    from .stub_context import ContextStub

END_SECONDS = 5.0  # for what does not end when its function has left


async def run_attempt(task: Task[Any], raw: bytes, stub: ContextStub) -> Any:
    """What the task returns; HasLeft if its function has left instead."""
    stub.recorder.event_loop = asyncio.get_running_loop()
    stub.recorder.non_retryable = task.non_retryable
    return await run_alone(_run(task, raw, stub), stub)


async def run_alone(work: Coroutine[Any, Any, Any], stub: ContextStub) -> Any:
    """In an asyncio task of its own, so that it is known what the function waits for, and not what
    its test does."""
    recorder, variables = stub.recorder, copy_context()
    variables.run(CURRENT.set, lambda: stub)
    running = asyncio.get_running_loop().create_task(_awaited(work), context=variables)
    try:
        return await running
    finally:
        for variable, value in variables.items():
            if variable is not CURRENT and variable.get(None) is not value:
                variable.set(value)  # the test may look at it
        if recorder.ending:
            await asyncio.wait(recorder.ending, timeout=END_SECONDS)
        recorder.tell_end()


async def _awaited(work: Coroutine[Any, Any, Any]) -> Any:
    """Begins here, not in the user's code: see `durable.idle.tasks_of`."""
    return await work


async def _run(task: Task[Any], raw: bytes, stub: ContextStub) -> Any:
    tools = Tools(1)
    tools.tell_leaving()  # a batch waits for no others
    executor: Executor
    if task.kind in ELSEWHERE:  # no engine is here
        is_async = inspect.iscoroutinefunction(task.function)
        executor = (AsyncFunction if is_async else ThreadFunction)(task, tools)
    elif task.kind == "process" and task.signature().context is not None:
        executor = ThreadFunction(task, tools)  # only here its steps and waits are known
    else:
        executor = executor_of(task, tools, task.kind)
    try:
        value = await executor.start(raw, lambda: stub)
        if stub.unawaited is not None:
            stub.unawaited.check()
        return value
    except RetryLater as error:  # no other worker is there that might know an argument more
        if isinstance(error.__cause__, PayloadInvalid):
            raise error.__cause__ from None
        raise
    except (TypeError, AttributeError) as error:
        raise cause_of(stub, error) from error.__cause__
    finally:
        if stub.has_steps:
            await stub.function().finish(sys.exception())
        await tools.close()
