"""Hides a test's mocks of common library functions from the in-memory node.

A test patches such a function for its own code, but the node runs in the same process. A patch
replaces the package's attribute, so the module that defines the function still has the real one.
"""

import asyncio
import inspect
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import aiohttp.client

# The namespace, the name and the real value of each function.
_REAL: list[tuple[dict[str, Any], str, Any]] = [
    *(
        (vars(asyncio), name, value)
        for module in (asyncio.tasks, asyncio.threads, asyncio.timeouts)
        for name, value in vars(module).items()
        if name in vars(asyncio) and inspect.isfunction(value)
    ),
    (vars(sqlite3), "connect", sqlite3.dbapi2.connect),
    (vars(aiohttp), "ClientSession", aiohttp.client.ClientSession),
]


def wall_time() -> float:
    """Returns the time that the test sees, without using up a mock's list of values."""
    return time.time_ns() / 1e9 if _has_scripted_clock() else time.time()


def _has_scripted_clock() -> bool:
    return isinstance(getattr(time.time, "side_effect", None), Iterator)


def _only_in_this_thread(real: Callable[..., Any], mock: Callable[..., Any]) -> Callable[..., Any]:
    thread = threading.get_ident()

    def call(*args: Any, **options: Any) -> Any:
        return (real if threading.get_ident() == thread else mock)(*args, **options)

    return call


@contextmanager
def mocks_hidden() -> Iterator[None]:
    """Gives this thread the real functions. Other threads still call the mocks."""
    clock = [(vars(time), "time", lambda: time.time_ns() / 1e9)] if _has_scripted_clock() else []
    hidden = [
        (names, name, names[name], _only_in_this_thread(real, names[name]))
        for names, name, real in (*_REAL, *clock)
        if names[name] is not real
    ]
    for names, name, _, replacement in hidden:
        names[name] = replacement
    try:
        yield
    finally:
        for names, name, mock, replacement in hidden:
            if names[name] is replacement:
                names[name] = mock
