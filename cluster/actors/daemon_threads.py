"""Runs blocking calls in daemon threads, so that a hung call does not delay process exit.

A process waits for the threads of `asyncio.to_thread`. With those, a node whose backup store is
down would take minutes to stop.
"""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future


async def run_in_daemon_thread[T](work: Callable[[], T]) -> T:
    """Run `work` in a daemon thread and return its result. Cancelling the caller does not stop the
    thread, and process exit may interrupt it at any point."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # Re-raised in the caller.
            future.set_exception(error)

    threading.Thread(target=run, name="daemon-call", daemon=True).start()
    return await asyncio.wrap_future(future)
