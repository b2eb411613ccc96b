"""Calls the function of a step, inside the context managers of `app.hooks.step_scope`.

A scope ends before the step's result is saved, so the rows of a saved step are committed. A return
that counts as `ThreadStopped` is raised inside the scopes, so they roll back an unfinished step.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
)
from functools import partial
from typing import TYPE_CHECKING, Any

from ...errors import NonRetryable
from ..attempts.seen_stop import end_step_call, is_thread_interrupted
from .calls_from_sync_functions import in_thread

if TYPE_CHECKING:
    from ..context import Context

Call = Callable[[], Any]
AsyncCall = Callable[[], Awaitable[Any]]


def run_async_step(context: Context, step: AsyncCall) -> Awaitable[Any]:
    return _await_in_scopes(context, step) if context._step_scopes else _await(context, step)


async def run_plain_step(context: Context, step: Call) -> Any:
    """Enters the scopes in the step's thread, to which a database connection may belong."""
    call = _call_in_scopes if context._step_scopes else _call
    value = await in_thread(partial(call, context, step))
    if inspect.isawaitable(value):  # A lambda or a decorator has hidden an async function.
        return await run_async_step(context, lambda: value)
    return value


async def _await_in_scopes(context: Context, step: AsyncCall) -> Any:
    async with AsyncExitStack() as stack:
        for scope in map(_new_scope, context._step_scopes):
            if isinstance(scope, AbstractContextManager):
                stack.enter_context(scope)
            else:
                await stack.enter_async_context(scope)
        return await _await(context, step)


async def _await(context: Context, step: AsyncCall) -> Any:
    task: Any = asyncio.current_task()
    cancellations = task.cancelling()
    value = await step()
    if context._cancelled:
        end_step_call(context, was_interrupted=task.cancelling() > cancellations)
    return value


def _call_in_scopes(context: Context, step: Call) -> Any:
    with ExitStack() as stack:
        for scope in map(_new_scope, context._step_scopes):
            if isinstance(scope, AbstractContextManager):
                stack.enter_context(scope)
        return _call(context, step)


def _call(context: Context, step: Call) -> Any:
    value = step()
    if context._cancelled and not inspect.isawaitable(value):
        end_step_call(context, was_interrupted=is_thread_interrupted())
    return value


def _new_scope(make: Call) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
    scope = make()
    if not isinstance(scope, AbstractContextManager | AbstractAsyncContextManager):
        raise NonRetryable(
            f"a step scope must return a context manager, not {type(scope).__name__}: decorate a "
            "generator with @contextlib.contextmanager"
        )
    return scope
