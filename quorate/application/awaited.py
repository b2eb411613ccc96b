"""Logs an error when a call such as `task.submit()` is never awaited."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger("quorate")


class _Call(Coroutine[Any, Any, T]):
    """A coroutine that remembers the file and line that created it."""

    __slots__ = ("_file", "_inner", "_is_begun", "_line", "_what")

    def __init__(self, inner: Coroutine[Any, Any, T], what: str) -> None:
        self._inner = inner
        self._what = what
        self._is_begun = False
        place = sys._getframe(2)
        self._file, self._line = place.f_code.co_filename, place.f_lineno

    def __await__(self) -> Generator[Any, Any, T]:
        self._is_begun = True
        return self._inner.__await__()

    def send(self, value: Any) -> Any:
        self._is_begun = True
        return self._inner.send(value)

    def throw(
        self, kind: Any, value: Any = None, trace: TracebackType | None = None
    ) -> Any:  # the signature of `Coroutine.throw`
        self._is_begun = True
        return self._inner.throw(kind if value is None else value)

    def close(self) -> None:
        """Closes the coroutine. That is deliberate, so no error is logged."""
        self._is_begun = True
        self._inner.close()

    def __del__(self) -> None:
        if not self._is_begun and not sys.is_finalizing():
            logger.error(
                "%s did nothing: it was never awaited (%s, line %d). Write `await` before it, or "
                "submit_sync where there is no event loop",
                self._what,
                self._file,
                self._line,
            )


def must_be_awaited(
    function: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorates a coroutine function so that a forgotten `await` is logged as an error."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        return _Call(function(*args, **kwargs), f"{function.__name__}() of {args[0]}")

    return call
