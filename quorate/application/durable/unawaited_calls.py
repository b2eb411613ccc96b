"""Detects durable calls that were never awaited, so that the job does not skip them."""

import asyncio
import inspect
import sys
from collections.abc import Coroutine
from inspect import CORO_CREATED
from typing import Any

from ...errors import NonRetryable
from .mistakes import as_bug
lazy from ..context import Context

PRUNE_AT = 32  # calls that are tracked before the started ones are pruned

Call = Coroutine[Any, Any, Any]


class NeverAwaited(NonRetryable):
    """A durable call lacks its `await`. Saved steps are kept, so you can fix the code and retry."""

    code = "never_awaited"


class UnawaitedCalls:
    """Tracks the durable calls of one attempt that may not have started."""

    __slots__ = ("_calls", "_mistake", "_prune_at", "unchecked")

    def __init__(self) -> None:
        self._calls: list[Call] = []
        self._prune_at = PRUNE_AT
        self._mistake = ""  # The first call that was found to lack its `await`.
        self.unchecked = 0  # How many calls were added since `check_dropped`.

    def add(self, call: Call) -> None:
        calls: list[Any] = self._calls
        if calls and calls[-1].cr_frame is None:
            calls[-1] = call  # The previous call has ended, as is usual.
            return
        calls.append(call)
        self.unchecked += 1
        if len(calls) > self._prune_at:
            self._calls = self._not_started()
            self._prune_at = 2 * len(self._calls) + PRUNE_AT

    def _not_started(self) -> list[Call]:
        """Returns the calls that have not started. A cancelled call is closed, so it is not
        included."""
        calls: list[Any] = self._calls
        return [c for c in calls if c.cr_frame and inspect.getcoroutinestate(c) == CORO_CREATED]

    def may_begin(self) -> bool:
        """Returns whether a call has yet to start, for example in a task that was only just
        created."""
        return bool(self._not_started())

    def check_dropped(self) -> None:
        """Raises NeverAwaited if a recent call can never start, because only this list refers to
        it. It keeps raising, so that a handler cannot let the next step run."""
        calls: list[Any] = self._calls
        unshared = [object()]
        for index in range(max(len(calls) - self.unchecked - 1, 0), len(calls)):
            is_dropped = sys.getrefcount(calls[index]) == sys.getrefcount(unshared[0])
            if is_dropped and inspect.getcoroutinestate(calls[index]) == CORO_CREATED:
                self._mistake = self._mistake or _format_call(calls[index])
                calls[index].close()  # Avoids Python's own warning.
        self._raise_mistake()
        self.unchecked = 0

    def _raise_mistake(self) -> None:
        if self._mistake:
            raise as_bug(
                NeverAwaited(
                    f"{self._mistake} did nothing, as it was never awaited: write `await` before "
                    "it. Then `quorate jobs retry ID` resumes from the saved steps"
                )
            )

    def check(self) -> None:
        """Raises NeverAwaited if the function has returned without awaiting a call."""
        if unstarted := self._not_started():
            coroutines = (task.get_coro() for task in asyncio.all_tasks())
            scheduled = {getattr(each, "work", each) for each in coroutines}  # See `Branch`.
            for call in unstarted:
                if call not in scheduled:
                    self._mistake = self._mistake or _format_call(call)
                    call.close()
        self._raise_mistake()


def cause_of(context: Context | None, error: BaseException) -> BaseException:
    """Returns NeverAwaited if `error` came from using an unawaited call as its result, else
    `error`."""
    if context is None or context.unawaited is None or "coroutine" not in str(error):
        return error
    if isinstance(error, TypeError | AttributeError):
        try:
            context.unawaited.check()
        except NeverAwaited as never_awaited:
            return never_awaited.with_traceback(error.__traceback__)
    return error


def _format_call(call: Any) -> str:
    arguments = call.cr_frame.f_locals
    name = arguments.get("name") or arguments.get("question")
    return f"ctx.{call.__name__}({name!r}, ...)" if name else f"ctx.{call.__name__}()"
