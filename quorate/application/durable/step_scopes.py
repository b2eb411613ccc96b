"""Runs each try of a step inside the context managers of `app.hooks.step_scope`.

A scope ends before the step's result is saved, so the rows of a saved step are committed.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
)
from functools import partial
from typing import Any

from ...errors import NonRetryable
from .calls_from_sync_functions import in_thread

Call = Callable[[], Any]


async def run_async_step(scopes: Sequence[Call], step: Callable[[], Awaitable[Any]]) -> Any:
    async with AsyncExitStack() as stack:
        for scope in map(_new_scope, scopes):
            if isinstance(scope, AbstractContextManager):
                stack.enter_context(scope)
            else:
                await stack.enter_async_context(scope)
        return await step()


async def run_plain_step(scopes: Sequence[Call], step: Call) -> Any:
    """Enters the scopes in the step's thread, to which a database connection may belong."""
    value = await in_thread(partial(_call_in_scopes, scopes, step))
    if inspect.isawaitable(value):  # A lambda or a decorator has hidden an async function.
        return await run_async_step(scopes, lambda: value)
    return value


def _call_in_scopes(scopes: Sequence[Call], step: Call) -> Any:
    with ExitStack() as stack:
        for scope in map(_new_scope, scopes):
            if isinstance(scope, AbstractContextManager):
                stack.enter_context(scope)
        return step()


def _new_scope(make: Call) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
    scope = make()
    if not isinstance(scope, AbstractContextManager | AbstractAsyncContextManager):
        raise NonRetryable(
            f"a step scope must return a context manager, not {type(scope).__name__}: decorate a "
            "generator with @contextlib.contextmanager"
        )
    return scope
