"""Runs a plain function in a thread of the worker.

A stop first sets `ctx.cancelled`. If the function continues, an exception is raised in its thread
(see `interruptible_thread_call.py`). The job ends only when the function has ended.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import Any

from ..application.context import CURRENT, GetContext
from ..application.durable.asyncio_hooks import observed
from ..application.durable.interruptible_thread_call import ThreadCall, ThreadStopped
from ..application.durable.sync_context import SyncContext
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
        self._bind = signature.bind
        self._context = signature.context
        self._tools = tools
        self.non_retryable = task.non_retryable

    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """Decodes the payload here and hands the call to a thread, with the job's contextvars."""
        arguments = self._bind(payload)
        if self._context is not None:
            arguments[self._context] = get_context()
        return self.call(arguments)

    def call(self, arguments: dict[str, Any]) -> Awaitable[Any]:
        """Calls the function in a thread, with arguments that are already decoded."""
        function = partial(self._function, **arguments)
        if self._tools.measures:
            function = partial(in_thread, function)
        run = partial(contextvars.copy_context().run, self._tools.run_in_thread, function)
        return self._call(ThreadCall(run))

    async def _call(self, call: ThreadCall) -> Any:
        waiter = asyncio.get_running_loop().create_future()
        result_future = self._tools.threads().run(call, waiter)
        try:
            await waiter
            value = result_future.result()
            # A decorator around an `async def` is a plain function that returns a coroutine.
            if not inspect.iscoroutine(value):
                return value
            if (get_context := CURRENT.get(None)) is not None:
                value = observed(get_context(), value)
            return await (MeteredAwaitable(value, LoopMeter()) if self._tools.measures else value)
        except asyncio.CancelledError as cancelled:
            await self._interrupt_and_wait(call, result_future)
            if result_future.done() and not result_future.cancelled():
                cancelled.__cause__ = (
                    result_future.exception()
                )  # Its traceback shows where it stopped.
            raise
        except ThreadStopped as stopped:  # It was stopped during a durable call.
            raise asyncio.CancelledError from stopped

    async def _interrupt_and_wait(
        self, call: ThreadCall, result_future: asyncio.Future[Any]
    ) -> None:
        """Interrupts the function and waits for its end. Each further cancellation interrupts it
        again."""
        closed = asyncio.ensure_future(self._tools.closed().wait())
        try:
            while not result_future.done() and not closed.done():
                call.interrupt()
                with suppress(asyncio.CancelledError):
                    await asyncio.wait((result_future, closed), return_when=asyncio.FIRST_COMPLETED)
        finally:
            closed.cancel()
