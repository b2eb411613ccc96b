"""Makes `inspect.iscoroutinefunction` recognise callables that return a coroutine.

FastAPI, `unittest.mock` and others ask it whether they must await a call. The marks stay out of
`__dict__`, unlike that of `markcoroutinefunction`, because `functools.wraps` would copy them to a
blocking wrapper.
"""

import inspect
from collections.abc import Callable
from functools import wraps
from types import CodeType, FunctionType
from typing import Any


def marked_as_async[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Returns a marked copy of a function without defaults. An instruction creates a coroutine,
    and not the flag, so the flag changes no call."""
    code = function.__code__
    code = code.replace(co_flags=code.co_flags | inspect.CO_COROUTINE)
    return FunctionType(code, function.__globals__, closure=function.__closure__)


class MaybeAsync:
    """The base of callable objects that wrap a function, and that also have blocking methods."""

    _is_marked_as_async = False

    def _mark_as_async(self) -> None:
        """Gives an object with a `__name__` the attributes by which `inspect` knows a function."""
        self._is_marked_as_async = True
        vars(self).update(__defaults__=None, __kwdefaults__=None)

    @property
    def __code__(self) -> CodeType:
        if not self._is_marked_as_async:
            raise AttributeError("__code__")
        return _any_call.__code__

    @property
    def __func__(self: Any) -> Callable[..., Any]:
        """`mock.patch` judges an object by this attribute. Without it, the object would become an
        `AsyncMock`, on which even `submit_sync` returns a coroutine."""
        if not self._is_marked_as_async:
            raise AttributeError("__func__")

        @wraps(self, updated=())
        def call(*args: Any, **kwargs: Any) -> Any:
            return self(*args, **kwargs)

        return call


async def _any_call(*args: Any, **kwargs: Any) -> None:
    return
