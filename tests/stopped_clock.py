"""Stops time for tests that count instructions, frames or turns of the event loop.

With a real clock, a slow machine has more heartbeats, more timers and shorter time slices within
the same piece of work, and all of them are counted. With a stopped clock no timer becomes due
unless the test moves the clock. Sockets, files and threads stay real.

Timeouts do not expire either, so code that waits for a timer hangs until pytest's own timeout.
"""

from __future__ import annotations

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

from cluster.consensus import pysyncobj_patches

CLOCKS = ("monotonic", "perf_counter", "time")

T = TypeVar("T")


class StoppedClock:
    """The readings of the `time` module's clocks, which change only by `forward`."""

    def __init__(self) -> None:
        self._ns: dict[str, int] = {name: getattr(time, f"{name}_ns")() for name in CLOCKS}
        self.readings: dict[str, float] = {}
        self.forward(0)

    def forward(self, seconds: float) -> None:
        for name in CLOCKS:
            # The extra microsecond keeps rounding from leaving a timer just short of due.
            ns = self._ns[name] = self._ns[name] + round(seconds * 1e9) + 1_000
            self.readings.update({name: ns / 1e9, f"{name}_ns": ns})

    @asynccontextmanager
    async def stopped_inside(self, service: AbstractAsyncContextManager[T]) -> AsyncIterator[T]:
        """Lets time pass while `service` starts and stops, but not in between."""
        async with AsyncExitStack() as stack:
            with self.running_while_idle():
                started = await stack.enter_async_context(service)
            try:
                yield started
            finally:
                with self.running_while_idle():
                    await stack.aclose()

    @contextmanager
    def running_while_idle(self) -> Iterator[None]:
        """Lets timers fire, as a cluster needs them to start. Time passes only while the running
        loop waits for its next timer, so a paused process does not miss a deadline."""
        selector = asyncio.get_running_loop()._selector  # type: ignore[attr-defined]
        select = selector.select

        def wait(timeout: float | None) -> Any:
            events = select(timeout)
            if timeout and not events:
                self.forward(timeout)
            return events

        with patch.object(selector, "select", wait):
            yield


@contextmanager
def stopped_clock() -> Iterator[StoppedClock]:
    """Stops the clocks of event loops, of consensus and of all code that calls `time.monotonic()`
    and the like, in all threads. Reading a stopped clock executes no bytecode."""
    clock = StoppedClock()
    with ExitStack() as stack:
        # A node compares the wall clock with `clock_gettime_ns(id)` to detect jumps. The id arrives
        # as the default of `get`, and so is ignored.
        sources = {name: name for name in clock.readings} | {"clock_gettime_ns": "monotonic_ns"}
        for name, source in sources.items():
            read: Any = partial(clock.readings.get, source)
            # A module that is first imported in the block may keep `read`, which must then become
            # the real clock again.
            stack.callback(read.__setstate__, (getattr(time, name), (), None, None))
            stack.enter_context(patch.object(time, name, read))
        surroundings = pysyncobj_patches.RealTimeAndRandomness()
        surroundings.monotonic = time.monotonic  # type: ignore[method-assign]
        stack.callback(pysyncobj_patches.surround, pysyncobj_patches.surround(surroundings))
        yield clock
