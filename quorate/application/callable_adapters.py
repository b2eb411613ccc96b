"""Lets methods, partials and callable objects be tasks, like functions."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

from ..errors import TaskDefinitionError
from ..utils.lazy_annotations import ATTRIBUTES, header_of


def is_async(function: Callable[..., Any]) -> bool:
    """Returns whether the callable is a coroutine function, or an object with an async
    `__call__`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(
        getattr(function, "__call__", None)  # noqa: B004 - of an object
    )


def as_function(function: Callable[..., Any], name: str | None) -> Callable[..., Any]:
    """Wraps a callable without a name in a named function. Raises TaskDefinitionError for a
    callable that cannot be a task, such as a generator."""
    if not callable(function):
        raise TaskDefinitionError(f"{function!r} is not callable, so it cannot be a task")
    code = _code_of(function)
    if inspect.isgeneratorfunction(code) or inspect.isasyncgenfunction(code):
        raise TaskDefinitionError(
            f"{_name(function)} has a `yield`, so calling it only creates a generator: "
            "return a list, or submit a job for each part"
        )
    if _has_a_name(function):
        return function
    if name is None:
        raise TaskDefinitionError(
            f"{_name(function)} has no name of its own: give the task one, as in app.task('name')"
        )

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await function(*args, **kwargs)

    def call(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    made: Any = call_async if is_async(function) else call
    made.__name__ = made.__qualname__ = name
    # This also sets `__wrapped__`, in whose module the annotations are resolved.
    functools.update_wrapper(made, code, ("__doc__", *ATTRIBUTES), updated=())
    made.__signature__ = header_of(function)
    return made  # type: ignore[no-any-return]


def _code_of(function: Callable[..., Any]) -> Any:
    while isinstance(function, partial):
        function = function.func
    return function if _has_a_name(function) else type(function).__call__


def _has_a_name(function: Any) -> bool:
    """Returns whether the callable has a name. A partial has none, although Python 3.14 calls it a
    routine."""
    is_routine = inspect.isroutine(function) and not isinstance(function, partial)
    return is_routine or inspect.isclass(function)


def _name(function: Callable[..., Any]) -> str:
    return getattr(function, "__name__", type(function).__name__)
