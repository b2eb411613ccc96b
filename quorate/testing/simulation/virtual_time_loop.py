"""An asyncio loop whose time jumps to the next timer as soon as nothing is ready.

It never sleeps and uses no threads or sockets, so runs are deterministic. A deadlock or a livelock
raises an error instead of hanging.
"""

import asyncio
import contextlib
import gc
import selectors
from collections.abc import Callable, Coroutine
from typing import Any

TURNS_WITHOUT_TIME_MAX = 100_000


class StuckError(RuntimeError):
    """The loop is deadlocked, or keeps running without time passing."""


class _JumpingSelector(selectors.SelectSelector):
    """A selector that advances the clock by its timeout instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self._turns = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise StuckError(
                "deadlock in the simulation: every asyncio task is waiting, and no timer is set"
            )
        if timeout > 0:
            self.now_s += timeout
            self._turns = 0
            return []
        self._turns += 1
        if self._turns > TURNS_WITHOUT_TIME_MAX:
            self._turns = 0
            raise StuckError(
                f"livelock in the simulation: the event loop ran {TURNS_WITHOUT_TIME_MAX} times "
                "without virtual time passing; look for a loop that never waits"
            )
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """A loop in virtual time that starts at 0.0 and keeps asyncio's order of callbacks."""

    def __init__(self) -> None:
        self.jumping = _JumpingSelector()
        super().__init__(self.jumping)

    def time(self) -> float:
        return self.jumping.now_s

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Any, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        """Runs the function at once, without a thread and without time passing."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future


def run_virtual[T](main: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine like `asyncio.run`, on a virtual loop. Raises StuckError for a deadlock or a
    livelock."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main)


def close(loop: VirtualLoop) -> None:
    """Cancels the remaining tasks, closes the loop and frees its memory."""
    loop.set_exception_handler(lambda *_: None)
    tasks = asyncio.all_tasks(loop)
    for task in tasks:
        task.cancel()
    with contextlib.suppress(StuckError):
        if tasks:  # Without a task, `gather` would use another loop.
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
    loop.close()
    gc.collect()
