"""Runs one attempt of a task in the test's process, as a worker would."""

import asyncio
import inspect
from collections.abc import Coroutine
from contextvars import copy_context
from typing import Any

from ..application.attempts.seen_stop import end_task_call
from ..application.context import CURRENT
from ..application.durable.asyncio_hooks import observed
from ..application.durable.calls_from_sync_functions import run_to_end
from ..application.durable.unawaited_calls import cause_of
from ..application.task_kind_validation import ENGINE_KINDS
from ..errors import PayloadInvalid, RetryLater
from ..executors import Executor, Tools, executor_of
from ..executors.async_function import AsyncFunction
from ..executors.thread_function import ThreadFunction
lazy from ..application.tasks import Task
lazy from .stub_context import ContextStub

END_SECONDS = 5.0  # How long to wait for the asyncio tasks of a suspended function to end.


async def run_attempt(task: Task[Any], raw: bytes, stub: ContextStub) -> Any:
    """Runs one attempt of the task, and returns its result. Raises HasLeft if the durable function
    was suspended."""
    stub.recorder.event_loop = asyncio.get_running_loop()
    stub.recorder.running_task = task
    stub.recorder.non_retryable = task.non_retryable
    return await run_in_own_task(_run(task, raw, stub), stub)


async def run_in_own_task(work: Coroutine[Any, Any, Any], stub: ContextStub) -> Any:
    """Runs `work` in its own asyncio task, so that a suspension does not cancel the test."""
    recorder, variables = stub.recorder, copy_context()
    variables.run(CURRENT.set, lambda: stub)
    running = asyncio.get_running_loop().create_task(work, context=variables)
    try:
        return await running
    finally:
        for variable, value in variables.items():
            if variable is not CURRENT and variable.get(None) is not value:
                variable.set(value)  # The test may read the variable afterwards.
        if recorder.ending:
            await asyncio.wait(recorder.ending, timeout=END_SECONDS)
        recorder.raise_if_ended()


async def _run(task: Task[Any], payload: bytes, stub: ContextStub) -> Any:
    tools = Tools(1)
    tools.notify_shutdown()  # A batch must not wait for further jobs.
    executor: Executor
    if task.kind in ENGINE_KINDS:  # Tests have no external engine.
        is_async = inspect.iscoroutinefunction(task.function)
        executor = (AsyncFunction if is_async else ThreadFunction)(task, tools)
    elif task.kind == "process" and task.signature().context is not None:
        executor = ThreadFunction(task, tools)  # Steps and waits are recorded only in this process.
    else:
        executor = executor_of(task, tools, task.kind)
    try:
        return await run_to_end(stub, _call(executor, payload, stub))
    except RetryLater as error:  # No other worker exists that might accept the unknown argument.
        if isinstance(error.__cause__, PayloadInvalid):
            raise error.__cause__ from None
        raise
    except (TypeError, AttributeError) as error:
        raise cause_of(stub, error) from error.__cause__
    finally:
        await tools.close()


async def _call(executor: Executor, payload: bytes, stub: ContextStub) -> Any:
    work = executor.start(payload, lambda: stub)
    value = await (observed(stub, work) if isinstance(executor, AsyncFunction) else work)
    end_task_call(stub)
    if stub.unawaited is not None:
        stub.unawaited.check()
    return value
