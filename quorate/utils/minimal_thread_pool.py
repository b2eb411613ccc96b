"""A thread pool for synchronous functions that never has more threads than its peak concurrency.

Libraries keep a database connection per thread, so a spare thread wastes a connection.
ThreadPoolExecutor starts a spare thread if a finished thread is not idle yet. At interpreter exit
it also refuses calls before the worker has stopped.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from concurrent import futures
from typing import Any, cast

Future = asyncio.Future[Any]
Call = tuple[Future, Callable[[], Any], Future | None]  # the arguments of `ThreadPool._answer`


class JobThread(threading.Thread):
    """A thread of the pool. The class distinguishes it from threads that a task starts itself."""

    # What the caller of the running function awaits. Durable functions look for this future to
    # tell whether their job is idle.
    ended: Future | None = None


class ThreadPool:
    """The thread pool of one event loop. A call waits for a thread only if `threads_max` is
    reached.

    Waking a thread costs more than a short function. So only one thread is woken at a time, and it
    wakes the next one only if it leaves calls in the queue. The thread that ran last is woken
    first, because its memory is still in the processor's caches.
    """

    _can_interrupt = True  # An exception may be raised in a thread to stop its function.

    def __init__(self, threads_max: int | None = None) -> None:
        self._threads_max = threads_max
        self._thread_count = 0
        self._running = 0  # functions whose end the event loop has not seen
        self._lock = threading.Lock()  # for the following fields
        self._calls: deque[Call] = deque()
        self._idle: list[threading.Lock] = []  # Each idle thread is blocked on its own lock.
        # Invariant: while there are calls and idle threads, one thread is on its way to the queue.
        self._is_waking = False
        self._is_closed = False

    def run(self, function: Callable[[], Any], waiter: Future | None = None) -> Future:
        """Runs `function` in a pool thread, and returns a future of its outcome. Cancelling the
        future does not stop the function.

        `waiter` is resolved with None at the same moment. A caller that awaits it instead of the
        outcome can be cancelled and still learn when the function ends.
        """
        ended = asyncio.get_running_loop().create_future()
        if self._running == self._thread_count != self._threads_max:
            name = f"quorate-job_{self._thread_count}"
            JobThread(target=self._serve, name=name, daemon=True).start()
            self._thread_count += 1
        self._running += 1
        with self._lock:
            self._calls.append((ended, function, waiter))
            self._wake_one()
        return ended

    def _wait_for_loop(
        self, loop: asyncio.AbstractEventLoop, start: Callable[[], None], ended: futures.Future[Any]
    ) -> None:
        """Calls `start` on the event loop, and blocks one of the pool's threads until `ended` is
        done."""
        loop.call_soon_threadsafe(start)
        ended.exception()

    def _wake_one(self) -> None:
        if self._idle and not self._is_waking:
            self._is_waking = True
            self._idle.pop().release()

    def _serve(self) -> None:
        thread = threading.current_thread()
        assert isinstance(thread, JobThread)
        wake_lock = threading.Lock()
        wake_lock.acquire()
        while (call := self._next_call(wake_lock)) is not None:
            thread.ended = call[2] or call[0]
            self._answer(*call)
            thread.ended = None
            del call  # Free the job's memory before waiting for the next call.

    def _next_call(self, wake_lock: threading.Lock) -> Call | None:
        """Blocks until there is a call. Returns None when the thread is to end."""
        was_woken = False
        while True:
            with self._lock:
                if was_woken:
                    self._is_waking = False
                if self._calls:
                    call = self._calls.popleft()
                    if self._calls:
                        self._wake_one()
                    return call
                if self._is_closed:
                    return None
                self._idle.append(wake_lock)
            was_woken = wake_lock.acquire()

    def _answer(self, ended: Future, function: Callable[[], Any], waiter: Future | None) -> None:
        value: Any = None
        error: BaseException | None = None
        try:
            value = function()
        except BaseException as raised:  # Any exception becomes the call's outcome.
            error = raised
        try:
            ended.get_loop().call_soon_threadsafe(self._notify, ended, value, error, waiter)
        except RuntimeError:  # the event loop is closed: nobody waits
            pass
        finally:
            error = None  # its traceback holds this frame

    def _notify(
        self, ended: Future, value: Any, error: BaseException | None, waiter: Future | None
    ) -> None:
        self._running -= 1
        if waiter is not None and not waiter.done():
            waiter.set_result(None)
        if ended.done():
            return
        if error is None:
            ended.set_result(value)
        else:
            ended.set_exception(error)

    def close(self) -> None:
        """Lets each thread exit after its current function. Does not wait for the threads."""
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop().release()


async def run_in_thread[T](function: Callable[[], T]) -> T:
    """Runs a function in a new daemon thread and returns its result. Unlike with
    `asyncio.to_thread`, the program can exit while the function runs."""
    threads = ThreadPool()
    ended = threads.run(function)
    threads.close()
    return cast(T, await ended)
