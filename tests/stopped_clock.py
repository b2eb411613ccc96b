"""Stops time for tests that count instructions, frames or turns of the event loop.

With a real clock, a slow machine has more heartbeats, more timers and shorter time slices within
the same piece of work, and all of them are counted. With a stopped clock no timer becomes due
unless the test moves the clock. Sockets, files and threads stay real.

Code that waits for a timer hangs, unless it runs in `StoppedClock.stopped_inside`.

`clock_without_pauses` builds on the stopped clock, for tests that have short timeouts.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from typing import Any, TypeVar
from unittest.mock import patch

import pytest

from cluster.clock import elapsed_ms
from cluster.consensus import pysyncobj_patches
from quorate.testing.simulation.patch_running_loop import SimulatedLoop

CLOCKS = ("monotonic", "perf_counter", "time")
STUCK_S = 2.0
STEP_S = 0.004

T = TypeVar("T")


class StoppedClock:
    """The readings of the `time` module's clocks, which change only by `forward`."""

    def __init__(self) -> None:
        self._ns: dict[str, int] = {name: getattr(time, f"{name}_ns")() for name in CLOCKS}
        self._ns["clock_gettime"] = elapsed_ms() * 1_000_000  # A node reads the time since boot.
        self.readings: dict[str, float] = {}
        self.forward(0)

    def forward(self, seconds: float) -> None:
        for name in self._ns:
            # The extra microsecond keeps rounding from leaving a timer just short of due.
            ns = self._ns[name] = self._ns[name] + round(seconds * 1e9) + 1_000
            self.readings.update({name: ns / 1e9, f"{name}_ns": ns})

    @asynccontextmanager
    async def stopped_inside(self, service: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
        """Lets time pass while `service` starts and stops. In between, the clock moves to the next
        timer only if the loop has been idle for so long that it must be waiting for that timer."""
        async with AsyncExitStack() as stack:
            with self._running_while_idle():
                started = await stack.enter_async_context(service)
            try:
                with self._running_while_idle(STUCK_S):
                    yield started
            finally:
                with self._running_while_idle():
                    await stack.aclose()

    @contextmanager
    def _running_while_idle(self, idle_min_s: float = 0.0) -> Iterator[None]:
        """Time passes only while the running loop waits for its next timer, so a paused process
        does not miss a deadline."""
        selector = asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
        select = selector.select

        def wait(timeout: float | None) -> Any:
            events = select(timeout and max(timeout, idle_min_s))
            if timeout and not events:
                self.forward(timeout)
            return events

        with patch.object(selector, "select", wait):
            yield


@contextmanager
def stopped_clock() -> Iterator[StoppedClock]:
    """Stops the clocks of event loops, of consensus and of all code that calls `time.monotonic()`
    and the like, in all threads. Reading a stopped clock executes no bytecode."""
    if isinstance(asyncio._get_running_loop(), SimulatedLoop):
        pytest.fail("Only the real clock can be stopped: mark this test with `pytest.mark.real`.")
    clock = StoppedClock()
    with ExitStack() as stack:
        for name in clock.readings.keys() - {"clock_gettime"}:  # That one serves CPU clocks.
            # The argument of `clock_gettime_ns` arrives as the default of `get`, which ignores it.
            read: Any = partial(clock.readings.get, name)
            # A module that is first imported in the block may keep `read`, which must then become
            # the real clock again.
            stack.callback(read.__setstate__, (getattr(time, name), (), None, None))
            stack.enter_context(patch.object(time, name, read))
        surroundings = pysyncobj_patches.RealTimeAndRandomness()
        surroundings.monotonic = time.monotonic  # type: ignore[method-assign]
        stack.callback(
            pysyncobj_patches.set_clock_and_randomness,
            pysyncobj_patches.set_clock_and_randomness(surroundings),
        )
        yield clock


@contextmanager
def clock_without_pauses() -> Iterator[StoppedClock]:
    """Lets time pass only while the running loop has nothing to do, and by about `STEP_S` at most
    in each turn. A garbage collection or a busy host then cannot make a healthy party miss a short
    timeout. A party that really is silent still runs into the timeout.

    No time passes while code blocks the loop, unless that code calls `forward`.
    """
    selector = asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
    select, real_time = selector.select, time.monotonic

    def wait(timeout: float | None) -> Any:
        step_s, began_s = STEP_S if timeout is None else min(timeout, STEP_S), real_time()
        events = select(step_s)
        # The selector rounds its timeout up to whole milliseconds, and wakes up a little late.
        clock.forward(min(real_time() - began_s, step_s + 0.002) if step_s else 0)
        return events

    with stopped_clock() as clock, patch.object(selector, "select", wait):
        yield clock
