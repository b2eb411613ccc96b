"""Tells what a function's code names, such as `current`, with which it gets its context."""

import inspect
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any


def names_current(function: Callable[..., Any]) -> bool:
    return has_name(function, "current")


def has_name(function: Callable[..., Any], name: str) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and name in _names_in(code)


def _names_in(code: CodeType) -> Iterator[str]:
    """Yields the names that the code and the functions inside it take from outside."""
    yield from code.co_names
    yield from code.co_freevars
    for nested in filter(inspect.iscode, code.co_consts):
        yield from _names_in(nested)
