"""Makes `inspect.iscoroutinefunction` recognise callables that return a coroutine.

FastAPI, `unittest.mock` and others ask it whether they must await a call.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any


def mark_function(function: Callable[..., Any]) -> None:
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    else:
        # In Python 3.11, an instruction creates a coroutine, so the flag changes no call.
        code = function.__code__
        function.__code__ = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)


class MaybeAsync:
    """The base of callable objects that wrap a function, and that also have blocking methods."""

    def _mark_as_async(self) -> None:
        """Gives an object with a `__name__` the attributes by which `inspect` knows a function.

        `markcoroutinefunction` would not do, because `functools.wraps` copies its mark to a
        blocking wrapper of the object."""
        vars(self).update(__code__=_any_call.__code__, __defaults__=None, __kwdefaults__=None)

    @property
    def __func__(self: Any) -> Callable[..., Any]:
        """`mock.patch` judges an object by this attribute. Without it, the object would become an
        `AsyncMock`, on which even `submit_sync` returns a coroutine."""
        if "__code__" not in vars(self):
            raise AttributeError("__func__")

        @wraps(self, updated=())
        def call(*args: Any, **kwargs: Any) -> Any:
            return self(*args, **kwargs)

        return call


async def _any_call(*args: Any, **kwargs: Any) -> None:
    return
