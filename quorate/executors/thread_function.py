"""Runs a plain function in a thread of the worker.

A stop first sets `ctx.cancelled`. If the function continues, an exception is raised in its thread
(see `interruptible_thread_call.py`). The job ends only when the function has ended.
"""

import asyncio
import contextvars
import inspect
from collections.abc import Awaitable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from ..application.context import CURRENT, WAIT_FOR_RESULT, GetContext
from ..application.durable.asyncio_hooks import observed
from ..application.durable.interruptible_thread_call import ThreadCall, ThreadStopped
from ..application.durable.sync_context import SyncContext
from ..application.library_settings import with_thread_settings
from ..application.tasks import Task
from .base import Executor, Tools
from .cpu_and_memory_metering import LoopMeter, MeteredAwaitable, in_thread


class ThreadFunction(Executor):
    """The executor of a task that runs in a thread."""

    stops_cooperatively = True
    is_plain = True
    context = SyncContext

    def __init__(self, task: Task[Any], tools: Tools) -> None:
        signature = task.signature()
        self._function = task.app.hooks.wrap(task)
        self._has_hooks = self._function is not task.function
        self._bind = signature.bind
        self._restore = signature.restore
        self._context = signature.context
        self._tools = tools
        self.non_retryable = task.non_retryable
        self._safe_result_types = signature.result.safe_types

    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """Decodes the payload here and hands the call to a thread, with the job's contextvars."""
        arguments = self._bind(payload)
        if type(payload) is not bytes:
            self._restore(arguments, payload)
        if self._context is not None:
            arguments[self._context] = get_context()
        return self.call(arguments)

    def call(self, arguments: dict[str, Any]) -> Awaitable[Any]:
        """Calls the function in a thread, with arguments that are already decoded."""
        function = with_thread_settings(partial(self._function, **arguments))
        if self._tools.measures:
            function = partial(in_thread, function)
        variables, awaited = contextvars.copy_context(), None
        if self._has_hooks:
            awaited = AwaitedResult(self._tools)
            variables.run(WAIT_FOR_RESULT.set, awaited.wait)
        run = partial(variables.run, self._tools.run_in_thread, function)
        return self._call(ThreadCall(run), awaited)

    async def _call(self, call: ThreadCall, awaited: AwaitedResult | None) -> Any:
        waiter = asyncio.get_running_loop().create_future()
        result_future = self._tools.threads().run(call, waiter)
        try:
            await waiter
            value = result_future.result()
            # A decorator around an `async def` is a plain function that returns a coroutine.
            return await _as_job(value, self._tools) if inspect.iscoroutine(value) else value
        except asyncio.CancelledError as cancelled:
            await self._interrupt_and_wait(call, awaited, result_future)
            is_ended = result_future.done() and not result_future.cancelled()
            if is_ended and result_future.exception() is not cancelled:
                cancelled.__cause__ = result_future.exception()  # It shows where it stopped.
            raise
        except ThreadStopped as stopped:  # It was stopped during a durable call.
            raise asyncio.CancelledError from stopped

    async def _interrupt_and_wait(
        self, call: ThreadCall, awaited: AwaitedResult | None, result_future: asyncio.Future[Any]
    ) -> None:
        """Interrupts the function and waits for its end. Each further cancellation interrupts it
        again."""
        closed = asyncio.ensure_future(self._tools.closed().wait())
        try:
            while not result_future.done() and not closed.done():
                is_cancelled = awaited is not None and awaited.cancel()
                if not is_cancelled and self._tools.threads()._can_interrupt:
                    call.interrupt()
                with suppress(asyncio.CancelledError):
                    await asyncio.wait((result_future, closed), return_when=asyncio.FIRST_COMPLETED)
        finally:
            closed.cancel()


def _as_job(work: Awaitable[Any], tools: Tools) -> Awaitable[Any]:
    """Tracks and measures a coroutine like that of an async task."""
    if (get_context := CURRENT.get(None)) is not None:
        work = observed(get_context(), work)
    return MeteredAwaitable(work, LoopMeter()) if tools.measures else work


class AwaitedResult:
    """Runs the coroutine that a plain function has returned, while the function's thread waits
    inside the job's hooks."""

    def __init__(self, tools: Tools) -> None:
        self._tools = tools
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._is_cancelled = False

    def wait(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Blocks the job's thread, and returns the coroutine's result. The coroutine gets the
        thread's context variables."""
        ended: Future[Any] = Future()

        def start() -> None:
            self._task = asyncio.get_running_loop().create_task(self._run(work, ended))
            self._task.add_done_callback(on_done)
            if self._is_cancelled:
                self._task.cancel()

        def on_done(task: asyncio.Task[None]) -> None:
            if not ended.done():  # The task was cancelled before it started.
                work.close()
                ended.set_exception(asyncio.CancelledError())

        self._tools.threads()._wait_for_loop(self._loop, start, ended)
        return ended.result()

    async def _run(self, work: Coroutine[Any, Any, Any], ended: Future[Any]) -> None:
        try:
            ended.set_result(await _as_job(work, self._tools))
        except BaseException as error:  # sys.exit() in a task must not end the worker
            ended.set_exception(error)

    def cancel(self) -> bool:
        """Cancels the coroutine, and returns whether it was running."""
        self._is_cancelled = True
        return self._task is not None and self._task.cancel()
