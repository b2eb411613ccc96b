"""Runs synchronous functions deterministically.

Each function runs in a thread, and the event loop is paused until that thread ends or waits. The
functions may therefore block, call their context and submit jobs without changing the order of
events.
"""

import asyncio
import inspect
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from ...application.durable.interruptible_thread_call import ThreadStopped
from ...utils.minimal_thread_pool import Future, ThreadPool
from .process_task_tracking import PROCESS, SimulatedProcess
lazy from .patch_running_loop import SimulatedLoop

POLL_S = 1.0  # The real time between two checks of a thread that has not yielded.


class TurnLock:
    """The lock on which a thread waits for its turn to run, also called its baton.
    `threading.Condition` wakes the thread through `release`."""

    __slots__ = ("_lock", "_thread_scheduler", "is_given")

    def __init__(self, turns: ThreadScheduler) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self._thread_scheduler = turns
        self.is_given = False

    def take(self) -> None:
        """Blocks the calling thread until its turn comes."""
        self._lock.acquire()

    def pass_on(self) -> None:
        """Lets the thread run until it waits or ends. Call this from the event loop."""
        if not self.is_given:
            self.is_given = True
            self._thread_scheduler.resume(self._lock.release)

    def release(self) -> None:
        """Schedules the thread's turn. Any thread may call this."""
        self._thread_scheduler.loop.call_soon_threadsafe(self.pass_on)


class ThreadScheduler:
    """Ensures that only the event loop or one thread runs at a time."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.main_thread_id = threading.get_ident()
        self.threads: dict[int, None] = {}  # The ids of the threads that take turns with the loop.
        # Returns True to abandon the thread.
        self.on_wait: Callable[[float], bool] = lambda real_s: False
        self.is_over = False
        self.running = 0  # The thread that had the last turn.
        self.is_waiting = False  # Whether the loop waits for that thread.
        self._loop_turn = threading.Lock()
        self._loop_turn.acquire()
        self._paused: dict[TurnLock, None] = {}
        # For each resting thread, the exception that it raises at its next turn, if any.
        self.interrupts: dict[int, type[BaseException] | None] = {}

    def is_simulated_thread(self) -> bool:
        """Returns whether the calling thread belongs to the simulation. Other threads, such as a
        library's periodic reporter, run in real time."""
        ident = threading.get_ident()
        return ident == self.main_thread_id or ident in self.threads

    def is_stepped(self) -> bool:
        return threading.get_ident() in self.threads

    def resume(self, wake: Callable[[], object]) -> None:
        """Wakes a thread, and returns when it waits or has ended. Call this from the event loop."""
        self.is_waiting = True
        wake()
        waited_s = 0.0
        while not self._loop_turn.acquire(timeout=POLL_S):
            waited_s += POLL_S
            if self.on_wait(waited_s):
                break
        self.is_waiting = False

    def begin(self) -> None:
        """Registers the calling thread at its first turn."""
        self.running = threading.get_ident()
        self.threads[self.running] = None

    def end(self) -> None:
        del self.threads[threading.get_ident()]
        self._yield_to_loop()

    def _yield_to_loop(self) -> None:
        with suppress(RuntimeError):  # The loop has abandoned this thread.
            self._loop_turn.release()

    def rest(self, baton: TurnLock) -> None:
        """Pauses the calling thread and lets the event loop run, until `baton` wakes the thread.
        Raises ThreadStopped when the simulation ends or the thread's worker is killed, so that the
        thread releases its locks."""
        process = PROCESS.get()
        self._raise_if_stopped(process)
        self._paused[baton] = None
        if process is not None:
            process.on_kill[baton.pass_on] = None
        self.interrupts[threading.get_ident()] = None
        self._yield_to_loop()
        baton.take()
        self.running = threading.get_ident()
        self._paused.pop(baton, None)
        if process is not None:
            process.on_kill.pop(baton.pass_on, None)
        if interrupt := self.interrupts.pop(threading.get_ident()):
            raise interrupt
        self._raise_if_stopped(process)

    def _raise_if_stopped(self, process: SimulatedProcess | None) -> None:
        if self.is_over or (process is not None and process.is_dead):
            raise ThreadStopped

    def begin_with(self, baton: TurnLock) -> bool:
        """Waits for a new thread's first turn. Returns False if the simulation ends before it."""
        baton.take()
        self._paused.pop(baton, None)
        self.begin()
        return not self.is_over

    def new_thread(self) -> TurnLock:
        """Returns the lock on which a new thread waits for its first turn."""
        baton = TurnLock(self)
        self._paused[baton] = None
        return baton

    def pause(self, seconds: float) -> None:
        """Sleeps in virtual time. This replaces `time.sleep` in simulated threads."""
        baton = TurnLock(self)
        self.loop.call_later(max(seconds, 0.0), baton.pass_on)
        self.rest(baton)

    def close(self) -> None:
        """Wakes all waiting threads so that they end."""
        self.is_over = True
        while self._paused:
            self._paused.popitem()[0].pass_on()


class SteppedThreadPool(ThreadPool):
    """A thread pool whose threads take turns with the event loop. It serves one simulated worker,
    or `asyncio.to_thread`."""

    def __init__(self, turns: ThreadScheduler) -> None:
        super().__init__()
        self._thread_scheduler = turns

    def run(self, function: Callable[[], Any], waiter: Future | None = None) -> Future:
        futures: list[asyncio.Future[Any]] = []
        run = super().run
        self._thread_scheduler.resume(lambda: futures.append(run(function, waiter)))
        return futures[0]

    def _answer(self, ended: Future, function: Callable[[], Any], waiter: Future | None) -> None:
        self._thread_scheduler.begin()
        try:
            super()._answer(ended, function, waiter)
        finally:
            self._thread_scheduler.end()

    def _notify(
        self, ended: Future, value: Any, error: BaseException | None, waiter: Future | None
    ) -> None:
        super()._notify(ended, value, error, waiter)
        if isinstance(error, ThreadStopped) and not ended.cancelled():
            # Retrieve the exception, or asyncio would log it for a killed worker.
            ended.exception()


class SteppedQueue:
    """Replaces the SimpleQueue through which the event loop sends work to a thread."""

    def __init__(self, turns: ThreadScheduler) -> None:
        self._thread_scheduler = turns
        self._items: deque[Any] = deque()
        self._waiting: TurnLock | None = None

    def put(self, item: Any) -> None:
        self._items.append(item)
        if (baton := self._waiting) is not None:
            self._waiting = None
            baton.pass_on()

    def get(self, timeout: float | None = None) -> Any:
        if not self._items:
            self._waiting = TurnLock(self._thread_scheduler)
            self._thread_scheduler.rest(self._waiting)
        return self._items.popleft()


class SimulatedLoopThread:
    """Runs an application's blocking calls on the simulated loop instead of a loop thread."""

    is_alive = True

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        if asyncio._get_running_loop() is not None:
            work.close()
            raise RuntimeError(
                "a blocking call within async code would stop the simulation: await the same call "
                "without _sync"
            )
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop).result()
        finally:
            is_killed = (process := PROCESS.get()) is not None and process.is_dead
            if is_killed and inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
                work.close()  # A killed worker starts nothing, and Python would warn of that.

    call = run

    def stop(self) -> None:
        """Does nothing, because the loop belongs to the test."""
