"""The event loop of the in-memory node. It opens no socket and never waits.

The loop runs only during a call to `run`, and stops when it has nothing left to do. The node
therefore does nothing in the background: its state changes only while a test calls it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")
SKIPPED_SECONDS_MAX = 600.0  # per call; no request takes that long


class MemoryLoop(asyncio.BaseEventLoop):
    """While a call is unfinished, the clock jumps to the next timer instead of waiting for it."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self  # the base class calls `select` where a real loop would wait
        self._now = self._give_up_at = 0.0
        self._call: asyncio.Task[Any] | None = None

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work`, and then everything that it has caused."""
        self._give_up_at = self._now + SKIPPED_SECONDS_MAX
        call = self.create_task(work)
        self._call = call
        self.run_forever()
        if not call.done():
            call.cancel()
            raise RuntimeError("the in-memory node did not answer; please report this as a bug")
        return call.result()

    def time(self) -> float:
        return self._now

    def select(self, timeout: float | None) -> list[Any]:
        assert self._call is not None
        if timeout is None or (timeout and (self._call.done() or self._now > self._give_up_at)):
            self.stop()
        else:
            self._now += timeout
        return []

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Runs the function at once, because the loop would not wait for a thread."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def _process_events(self, events: list[Any]) -> None:
        """There is no I/O."""

    def _write_to_self(self) -> None:
        """The loop never sleeps, so it needs no waking."""
