"""What an event loop needs to run in a thread of the operating system under gevent."""

import _thread
import asyncio
import concurrent.futures
import sys
import threading
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

PARK_SECONDS = 5.0  # An exit waits this long at most for a loop that is blocked.


def gevent_monkey() -> Any:
    """Returns `gevent.monkey` if it has replaced threads with greenlets, and otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey if monkey is not None and monkey.is_module_patched("threading") else None


class CrossThreadFuture[T](concurrent.futures.Future[T]):
    """A future without gevent's locks, which can lose a wakeup if two threads contend for one."""

    def __init__(self) -> None:
        super().__init__()
        self._condition = threading.Condition(_thread.RLock())

    def wait_in_greenlet(self) -> None:
        """Lets other greenlets run until the future is done."""
        hub = sys.modules["gevent"].get_hub()
        waiter, watcher = sys.modules["gevent.hub"].Waiter(hub), hub.loop.async_()
        is_waiting = True

        def wake(_: object) -> None:
            with self._condition:
                if is_waiting:
                    watcher.send()

        try:
            watcher.start(waiter.switch, None)
            self.add_done_callback(wake)
            waiter.get()
        finally:
            with self._condition:
                is_waiting = False
                watcher.close()


def submit[T](
    work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop
) -> CrossThreadFuture[T]:
    """Does what `asyncio.run_coroutine_threadsafe` does, with a `CrossThreadFuture`."""
    future = CrossThreadFuture[T]()

    def copy_outcome(task: asyncio.Task[T]) -> None:
        if task.cancelled():
            future.cancel()
        elif future.set_running_or_notify_cancel():
            if (error := task.exception()) is None:
                future.set_result(task.result())
            else:
                future.set_exception(error)

    def start() -> None:
        def pass_on_cancellation(_: object) -> None:
            if future.cancelled():
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(task.cancel)

        task = loop.create_task(work)
        task.add_done_callback(copy_outcome)
        future.add_done_callback(pass_on_cancellation)

    loop.call_soon_threadsafe(start)
    return future


def _wait_for_lookups() -> bool:
    """Waits briefly for this thread's name lookups, which run in greenlets of other threads.
    Returns whether they have all ended."""
    gevent = sys.modules["gevent"]
    with gevent.Timeout(1.0, False):
        gevent.get_hub().threadpool.join()
        return True
    return False


def close_hub() -> None:
    """Frees the descriptors and lookup threads of this thread's hub, unless a lookup hangs."""
    if _wait_for_lookups():
        sys.modules["gevent"].get_hub().destroy()


def park(loop: asyncio.AbstractEventLoop) -> None:
    """Blocks the loop's thread for good, outside any greenlet that it has spawned.

    Python kills a thread that runs during finalization. Inside a greenlet, that unwinds C++ frames
    without the GIL, which can crash the process."""
    new_lock = gevent_monkey().get_original("_thread", "allocate_lock")
    parked, never_released = new_lock(), new_lock()

    def block() -> None:
        _wait_for_lookups()
        parked.release()
        never_released.acquire()

    parked.acquire()
    never_released.acquire()
    loop.call_soon_threadsafe(block)
    parked.acquire(timeout=PARK_SECONDS)
