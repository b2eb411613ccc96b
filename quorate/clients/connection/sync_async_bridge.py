"""Lets the blocking client and the async client share one implementation.

Routing, retries, idempotency and every resource method are written once, as coroutines that do no
I/O themselves. They wait only through the transport and through the functions of this module. The
async client runs them on an event loop. The blocking client runs them in the calling thread
(`sync.Runner.call`), where each wait blocks, so that the coroutine never suspends.

Code that a blocking call can reach must therefore not use asyncio directly. Where it has to, it
first awaits `switch_to_loop()`.
"""

import asyncio
import time
import types
from collections.abc import Callable, Generator
from contextvars import ContextVar

from ...system.fork_safety import late_import
lazy from ..sync import BlockingRunner

# The runner of the blocking call in progress, or None on an event loop. A context variable is
# private to a thread, and also to a greenlet.
RUNNER: ContextVar[BlockingRunner | None] = ContextVar("quorate_runner", default=None)


def is_blocking() -> bool:
    """Returns whether the current coroutine runs in its caller's thread, without an event loop."""
    return RUNNER.get() is not None


def now() -> float:
    """Returns the monotonic time in seconds. On an event loop this is the loop's clock, which tests
    may simulate."""
    return time.monotonic() if RUNNER.get() is not None else asyncio.get_running_loop().time()


async def sleep(seconds: float) -> None:
    """Sleeps like `asyncio.sleep`. A blocking call raises ClosedMeanwhile if its client is
    closed."""
    runner = RUNNER.get()
    if runner is None:
        await asyncio.sleep(seconds)
    else:
        runner.sleep(seconds)


async def call_blocking[T](function: Callable[[], T]) -> T:
    """Calls a function that blocks. On an event loop, the function gets a thread of its own."""
    if is_blocking():
        return function()
    with late_import():
        from ...utils.minimal_thread_pool import run_in_thread

    return await run_in_thread(function)


@types.coroutine
def switch_to_loop() -> Generator[None]:
    """Moves the rest of a blocking call to the client's background event loop."""
    if is_blocking():
        yield
