"""Calls the function of a step, inside the context managers of `app.hooks.step_scope`.

A scope ends before the step's result is saved, so the rows of a saved step are committed. A return
that counts as `ThreadStopped` is raised inside the scopes, so they roll back an unfinished step.

A checkpoint would outlast the rollback of a scope. So it is refused there, unless the scope is
declared with `steps_commit`.
"""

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
from typing import Any, NamedTuple

from ...errors import NonRetryable
from ..attempts.seen_stop import end_step_call, is_thread_interrupted
from .calls_from_sync_functions import in_thread
from .step_threads import STEP
lazy from ..context import Context

Call = Callable[[], Any]
AsyncCall = Callable[[], Awaitable[Any]]


class StepScope(NamedTuple):
    make: Call
    name: str
    steps_commit: bool

    @property
    def refusal_of_checkpoints(self) -> str:
        return (
            f"a checkpoint cannot be saved in the step scope {self.name}, because the next try "
            "would skip rows that were rolled back. Commit before each checkpoint, and pass "
            "steps_commit=True to step_scope"
        )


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
        for scope in context._step_scopes:
            manager = _new_manager(scope)
            if isinstance(manager, AbstractContextManager):
                stack.enter_context(manager)
            else:
                await stack.enter_async_context(manager)
            _note_entered(scope)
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
        for scope in context._step_scopes:
            manager = _new_manager(scope)
            if isinstance(manager, AbstractContextManager):
                stack.enter_context(manager)
                _note_entered(scope)
        return _call(context, step)


def _call(context: Context, step: Call) -> Any:
    value = step()
    if context._cancelled and not inspect.isawaitable(value):
        end_step_call(context, was_interrupted=is_thread_interrupted())
    return value


def _note_entered(scope: StepScope) -> None:
    current_try = STEP.get()
    if current_try is not None and not scope.steps_commit:
        current_try.refusing_scope = scope


def _new_manager(
    scope: StepScope,
) -> AbstractContextManager[Any] | AbstractAsyncContextManager[Any]:
    manager = scope.make()
    if not isinstance(manager, AbstractContextManager | AbstractAsyncContextManager):
        raise NonRetryable(
            f"a step scope must return a context manager, not {type(manager).__name__}: decorate a "
            "generator with @contextlib.contextmanager"
        )
    return manager
