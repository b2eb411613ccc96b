"""A call of a context that nobody awaits does nothing: its job must not end as if it had."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Coroutine
from inspect import CORO_CREATED
from typing import TYPE_CHECKING, Any

from ...errors import NonRetryable

if TYPE_CHECKING:
    from ..context import Context

LOOK_AT = 32  # calls that are kept before those that have begun are forgotten

Call = Coroutine[Any, Any, Any]


class NeverAwaited(NonRetryable):
    """An `await` is missing. What has been saved is kept, for a retry with the mended code."""

    code = "never_awaited"


class Unawaited:
    """Calls that one attempt has made, as far as they may not have begun."""

    __slots__ = ("_calls", "_look_at")

    def __init__(self) -> None:
        self._calls: list[Call] = []
        self._look_at = LOOK_AT

    def add(self, call: Call) -> None:
        calls: list[Any] = self._calls
        if calls and calls[-1].cr_frame is None:
            calls[-1] = call  # The previous call has ended, as is usual.
            return
        calls.append(call)
        if len(calls) > self._look_at:
            self._calls = self._left()
            self._look_at = 2 * len(self._calls) + LOOK_AT

    def _left(self) -> list[Call]:
        """A call that was cancelled before it began is closed, and not among them."""
        calls: list[Any] = self._calls
        return [c for c in calls if c.cr_frame and inspect.getcoroutinestate(c) == CORO_CREATED]

    def may_begin(self) -> bool:
        """Whether a call has not begun yet, as that of a task that was created a moment ago."""
        return bool(self._left())

    def check(self) -> None:
        """The function has returned. Raises NeverAwaited if it has forgotten one."""
        if not (left := self._left()):
            return
        begin_soon = {task.get_coro() for task in asyncio.all_tasks()}
        if not (left := [call for call in left if call not in begin_soon]):
            return
        told = _shown(left[0])
        for call in left:
            call.close()  # else Python warns of it, too, whenever it comes by
        raise NeverAwaited(
            f"{told} did nothing, as it was never awaited: write `await` before it. Then `quorate "
            "jobs retry ID` goes on from what is saved"
        )


def cause_of(context: Context | None, error: BaseException) -> BaseException:
    """A function that takes a call for its result fails with what Python says of coroutines."""
    if context is None or context.unawaited is None or "coroutine" not in str(error):
        return error
    if isinstance(error, TypeError | AttributeError):
        try:
            context.unawaited.check()
        except NeverAwaited as found:
            return found.with_traceback(error.__traceback__)
    return error


def _shown(call: Any) -> str:
    given = call.cr_frame.f_locals
    name = given.get("name") or given.get("question")
    return f"ctx.{call.__name__}({name!r}, ...)" if name else f"ctx.{call.__name__}()"
