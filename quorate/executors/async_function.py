"""Runs an `async def` task on the worker's event loop. A stop cancels it at its current `await`."""

import sys
from collections.abc import Awaitable, Callable
from inspect import iscoroutinefunction
from types import FunctionType
from typing import Any

from ..application.arguments.payload_binding import AMBIGUOUS_FIRST_BYTES
from ..application.attempts.forked_child_exit import exit_if_forked
from ..application.context import GetContext
from ..application.durable.asyncio_hooks import observed
from ..application.tasks import Task
from ..clients.payloads import LARGE_BYTES
from ..wire.parsing.encoded_attributes import MARK_BYTES, SINGLE_ARGUMENT
from .base import Executor, Tools
from .cpu_and_memory_metering import LoopMeter


class AsyncFunction(Executor):
    """The executor of an async task."""

    def __init__(self, task: Task[Any], tools: Tools) -> None:
        signature = task.signature()
        self._function = task.app.hooks.wrap(task)
        self._bind = signature.bind
        self._restore = signature.restore
        self._context = signature.context
        self.non_retryable = task.non_retryable
        self._safe_result_types = signature.result.safe_types
        self.waits = False
        is_simple = signature.context is None and _accepts_positional(self._function)
        self._decode_argument = signature.read_one if is_simple else None
        if tools.measures:
            self._function = LoopMeter().around(self._function)

    def start(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        """Decodes the payload, calls the user's function, and returns its coroutine."""
        # An object, null or an empty payload may stand for keyword arguments. Any other payload is
        # the function's only argument.
        if (
            self._decode_argument is None
            or type(payload) is not bytes  # It has types or secrets.
            or (payload[:1] in AMBIGUOUS_FIRST_BYTES and payload[:MARK_BYTES] != SINGLE_ARGUMENT)
            or len(payload) >= LARGE_BYTES
        ):
            return self._start_with_keywords(payload, get_context)
        try:
            value = self._decode_argument(payload)
        except Exception:  # The slow path raises a clearer error.
            return self._start_with_keywords(payload, get_context)
        coroutine: Awaitable[Any] = self._function(value)
        return coroutine

    def _start_with_keywords(self, payload: bytes, get_context: GetContext) -> Awaitable[Any]:
        arguments = self._bind(payload)
        if type(payload) is not bytes:
            self._restore(arguments, payload)
        if self._context is not None:
            context = arguments[self._context] = get_context()
            return observed(context, self._function(**arguments))
        coroutine: Awaitable[Any] = self._function(**arguments)
        return coroutine

    async def call(self, arguments: dict[str, Any]) -> Any:
        """Calls the function with arguments that are already decoded."""
        try:
            return await self._function(**arguments)
        finally:
            exit_if_forked(sys.exception())


def _accepts_positional(function: Callable[..., Any]) -> bool:
    """Returns whether the argument can be passed by position, which is twice as fast. A wrapper may
    accept only keywords."""
    return (
        isinstance(function, FunctionType)
        and iscoroutinefunction(function)
        and function.__code__.co_argcount == 1
    )
