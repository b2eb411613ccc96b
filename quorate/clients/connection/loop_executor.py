"""The executor in which the blocking client's event loop resolves host names."""

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from .gevent_threads import gevent_monkey


class LoopExecutor(ThreadPoolExecutor):
    """A thread pool that starts a thread or a greenlet for each call where a pool cannot work.

    Python shuts all pools down when the main thread ends, although other threads and exit handlers
    still run. Under gevent, a pool would keep greenlets that Python cannot join at exit."""

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        if not gevent_monkey():
            with suppress(RuntimeError):  # The pool has been shut down.
                return super().submit(function, *args, **kwargs)
        future, loop = Future[T](), asyncio.get_running_loop()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)
                # asyncio assumes that a loop is awake if its own thread completes a future.
                with suppress(RuntimeError):  # The loop is closed.
                    loop.call_soon_threadsafe(lambda: None)

        if gevent_monkey():
            sys.modules["gevent"].spawn(call)
        else:
            threading.Thread(target=call, name="quorate-lookup", daemon=True).start()
        return future
