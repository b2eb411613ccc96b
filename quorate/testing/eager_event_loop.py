"""The one event loop on which `eager` serves a test's blocking calls and runs their async jobs.

The loop has no thread. A blocking caller runs it until the caller's work is done, and leaves it to
call each plain function. A job therefore runs in its submitter's thread and database transaction.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from concurrent import futures
from contextlib import closing, contextmanager
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from ..utils.minimal_thread_pool import Future, ThreadPool

POLL_SECONDS = 0.01  # while another thread or asyncio task of the test does something
BLOCKED_SECONDS = 1.0  # A loop that does not respond for so long may be waiting for the caller.


def has_loop() -> bool:
    return asyncio._get_running_loop() is not None


@contextmanager
def without_loop() -> Iterator[None]:
    """Hides the running event loop inside the block. A worker runs synchronous functions without an
    event loop, and libraries rely on that."""
    loop = asyncio._get_running_loop()
    # A thread has one current task for all loops. It would block a nested loop.
    task = None if loop is None else asyncio.current_task(loop)
    if task is not None:
        asyncio._leave_task(task.get_loop(), task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(task.get_loop(), task)


class Caller:
    """A thread in a blocking call, with the plain functions that it has yet to run."""

    def __init__(self, loop: EagerLoop) -> None:
        self.loop = loop
        self.calls: deque[Callable[[], None]] = deque()
        self.is_waiting = True


CALLER: ContextVar[Caller | None] = ContextVar("quorate_eager_caller", default=None)


class EagerLoop:
    """Replaces the thread that serves an application's blocking calls. Any thread may use it."""

    is_alive = True

    def __init__(self) -> None:
        self._runner: asyncio.Runner | None = None
        self._creating = threading.Lock()
        self._turn = threading.Lock()  # Its holder runs the loop.
        self._holder = 0  # the id of that thread
        self._is_closed = False

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        with self._creating:
            if self._runner is None:
                self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
            return self._runner.get_loop()

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work` on the loop, and returns its result."""
        caller = CALLER.get()
        owner = caller.loop if caller is not None and caller.is_waiting else self
        if not has_loop():
            is_usable = not owner._is_closed and owner._responds()
            return owner._run_here(work) if is_usable else _run_on_spare_loop(work)
        # Async code makes a blocking call. If it runs on this loop, it blocks the loop.
        run = _run_on_spare_loop if owner._holder == threading.get_ident() else owner.run
        with futures.ThreadPoolExecutor(1) as executor:
            return executor.submit(copy_context().run, run, work).result()

    call = run

    def _responds(self) -> bool:
        """Returns False if async code blocks the loop in another thread."""
        if not self._turn.locked():
            return True
        answer, give_up_at = threading.Event(), time.monotonic() + BLOCKED_SECONDS
        self.loop.call_soon_threadsafe(answer.set)
        while not answer.wait(POLL_SECONDS) and self._turn.locked():
            if time.monotonic() > give_up_at:
                return False
        return True

    def _run_here[T](self, work: Coroutine[Any, Any, T]) -> T:
        caller, variables = Caller(self), copy_context()
        variables.run(CALLER.set, caller)
        outcome: futures.Future[T] = futures.Future()

        async def run_work() -> None:
            try:
                outcome.set_result(await work)
            except BaseException as error:  # The caller raises it.
                outcome.set_exception(error)
            self.wake()

        self.loop.call_soon_threadsafe(self.loop.create_task, run_work(), context=variables)
        try:
            while not outcome.done():
                self.run_until(lambda: bool(caller.calls) or outcome.done())
                while caller.calls:
                    caller.calls.popleft()()
        finally:
            caller.is_waiting = False
        return outcome.result()

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Runs the loop, or waits while another thread runs it. Whatever makes `is_done` true must
        call `wake`."""
        while not is_done():
            if not self._turn.acquire(timeout=POLL_SECONDS):
                continue
            self._holder = threading.get_ident()
            try:
                if not is_done():
                    self.loop.run_forever()
            finally:
                self._holder = 0
                self._turn.release()

    def wake(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)

    def stop(self) -> None:
        """Does nothing, because the loop belongs to the test."""

    def close(self) -> None:
        """Cancels the tasks that jobs have left, and closes the loop."""
        self._is_closed = True
        if self._runner is not None and not self._turn.locked():
            with without_loop():
                self._runner.close()


def _run_on_spare_loop[T](work: Coroutine[Any, Any, T]) -> T:
    with closing(EagerLoop()) as spare:
        return spare._run_here(work)


class CallerThread(ThreadPool):
    """A thread pool that runs a function in the thread that has submitted its job."""

    _can_interrupt = False  # The thread may be running the event loop, or the test's next job.

    def __init__(self, eager_loop: EagerLoop) -> None:
        super().__init__()
        caller = CALLER.get()
        self._eager_loop = eager_loop if caller is None else caller.loop
        self._caller = caller
        self.on_return: Callable[[], None] = lambda: None

    @property
    def blocks_loop(self) -> bool:
        """Whether the submitter is async code, whose loop stands still while the function runs."""
        caller = self._caller
        is_served = caller is not None and caller.is_waiting
        return not (is_served and self._eager_loop._holder == threading.get_ident())

    def run(self, function: Callable[[], Any], waiter: Future | None = None) -> Future:
        ended = asyncio.get_running_loop().create_future()
        call = partial(self._answer, ended, function, waiter)
        if self._caller is None or self.blocks_loop:
            with without_loop():
                call()
        else:
            self._caller.calls.append(call)
            self._eager_loop.wake()
        return ended

    def _notify(
        self, ended: Future, value: Any, error: BaseException | None, waiter: Future | None
    ) -> None:
        super()._notify(ended, value, error, waiter)
        self.on_return()

    def _wait_for_loop(
        self, loop: asyncio.AbstractEventLoop, start: Callable[[], None], ended: futures.Future[Any]
    ) -> None:
        async def start_and_wait() -> None:
            start()
            await asyncio.wait((waiting := asyncio.wrap_future(ended),))
            waiting.exception()  # The job's thread raises it.

        self._eager_loop.run(start_and_wait())
