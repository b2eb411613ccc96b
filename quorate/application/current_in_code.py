"""Tells whether a function without a `ctx` parameter gets its context by itself."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from types import CodeType
from typing import Any


def names_current(function: Callable[..., Any]) -> bool:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return code is not None and "current" in _names_in(code)


def _names_in(code: CodeType) -> Iterator[str]:
    """Yields the names that the code and the functions inside it take from outside."""
    yield from code.co_names
    yield from code.co_freevars
    for nested in filter(inspect.iscode, code.co_consts):
        yield from _names_in(nested)
