"""An executor for an event loop that runs in its own thread under gevent."""

from __future__ import annotations

import concurrent.futures
import sys
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


class GreenletExecutor(concurrent.futures.ThreadPoolExecutor):
    """The loop's executor under gevent, which runs each call in a new greenlet. A pool would keep
    greenlets of the loop's thread, and Python 3.14 cannot join those at exit."""

    def submit(
        self, function: Callable[..., T], /, *args: Any, **kwargs: Any
    ) -> concurrent.futures.Future[T]:
        future = concurrent.futures.Future[T]()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        sys.modules["gevent"].spawn(call)
        return future
