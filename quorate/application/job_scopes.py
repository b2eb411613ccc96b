"""Runs jobs inside the context managers of `app.hooks.job_scope`.

A scope may hold a transaction, which an exception rolls back. But a saved step never runs again, so
its rows must stay. If an attempt that has saved a step ends between steps, the scope therefore ends
as after a success. Any other end may have cut a write in half, so the scope gets the exception, and
the worker reports the rollback.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any

from ..clients.one_time_warnings import warn_once
from ..errors import BeginAgain
from .attempts.exception_reports import is_retry_later
from .context import WAIT_FOR_RESULT, Context

logger = logging.getLogger("quorate.worker")

Call = Callable[[], Any]


class JobScope:
    """The middleware of one scope, for plain and for async tasks."""

    def __init__(self, make: Call, name: str, *, steps_commit: bool) -> None:
        self._make = make
        self._name = name
        self._steps_commit = steps_commit
        self._is_plain = False  # Whether `make` has returned a plain context manager in a thread.

    def around_plain(self, context: Context, call: Call) -> Any:
        scope = self._make()
        if not isinstance(scope, AbstractContextManager):
            self._require_async(scope)
            return call()
        self._is_plain = True
        with self._keeping_steps(context) as deferred, scope, deferred:
            return call()

    async def around_async(self, context: Context, call: Call) -> Any:
        if self._is_plain and WAIT_FOR_RESULT.get(None) is not None:
            return await call()  # The job's thread has entered the scope.
        scope = self._make()
        with self._keeping_steps(context) as deferred:
            if isinstance(scope, AbstractContextManager):
                with scope, deferred:
                    return await call()
            else:
                async with self._require_async(scope):
                    with deferred:
                        return await call()

    def _require_async(self, scope: object) -> AbstractAsyncContextManager[Any]:
        if not isinstance(scope, AbstractAsyncContextManager):
            raise TypeError(
                f"the job scope {self._name} must return a context manager, not "
                f"{type(scope).__name__}: decorate a generator with @contextlib.contextmanager"
            )
        return scope

    @contextmanager
    def _keeping_steps(self, context: Context) -> Iterator[DeferredInterruption]:
        """Surrounds the scope. Raises the interruption that was kept from the scope."""
        deferred = DeferredInterruption(None if self._steps_commit else context)
        try:
            yield deferred
        except GeneratorExit:
            raise
        except BaseException as error:
            if not self._steps_commit and _has_saved_step(context):
                self._report_rollback(context, error)
            raise
        finally:
            if context.has_steps and not self._steps_commit:
                self._advise(context)
        deferred.raise_again()

    def _report_rollback(self, context: Context, error: BaseException) -> None:
        message = (
            f"The job scope {self._name} has ended with {error!r}, and may have rolled back the "
            "rows of steps that this attempt has saved. Those steps do not run again, so check "
            "their rows."
        )
        context.keep_log(message)
        logger.warning("job %s (%s): %s", context.job_id, context.name, message)

    def _advise(self, context: Context) -> None:
        warn_once(
            f"The durable function {context.name} runs in the job scope {self._name}. If that "
            "scope holds a transaction, a crash or an exception rolls back the rows of saved "
            "steps, which do not run again. So each step must commit its own rows: open the "
            "transaction in app.hooks.step_scope instead. If your steps commit, or write no rows, "
            "pass steps_commit=True to job_scope.",
            once_per=("job scope", self._name, context.name),
        )


class DeferredInterruption:
    """A context manager inside the scope, which catches an interruption between steps."""

    def __init__(self, context: Context | None) -> None:
        self._context = context
        self._error: BaseException | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        context = self._context
        if error is None or context is None or not _has_saved_step(context):
            return False
        if _is_between_steps(context, error):
            self._error = error
        return self._error is not None

    def raise_again(self) -> None:
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # Its traceback refers to this object.


def _has_saved_step(context: Context) -> bool:
    return context.has_steps and context.function().steps.has_saved


def _is_between_steps(context: Context, error: BaseException) -> bool:
    from .durable.interruptible_thread_call import ThreadStopped

    function = context.function()
    if isinstance(error, BaseExceptionGroup):
        return all(_is_between_steps(context, each) for each in error.exceptions)
    if isinstance(error, asyncio.CancelledError | ThreadStopped):
        is_stopped = function.is_refused or context._cancelled
        return function.waits.has_left or (is_stopped and not function.has_cut_off_step)
    if is_retry_later(error):
        return not function.has_raised(error)
    return isinstance(error, BeginAgain)
