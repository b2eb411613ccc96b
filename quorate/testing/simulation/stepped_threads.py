"""Plain functions of a simulation: each has its thread, and the event loop stands still until that
ends or waits. So they may block, wait for calls of their context and submit jobs, and the story
stays the same.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar

from ...application.durable.thread_call import ThreadStopped
from ...clients.job_threads import Future, JobThreads
from .processes import PROCESS, Process

if TYPE_CHECKING:
    from .running_loop import SimulatedLoop

T = TypeVar("T")
LOOK_S = 1.0  # between two looks, in real time, at a thread that does not come back


class Baton:
    """What a thread waits for while others have their turn. `release` is for `Condition`."""

    __slots__ = ("_lock", "_turns", "is_given")

    def __init__(self, turns: Turns) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self._turns = turns
        self.is_given = False

    def take(self) -> None:
        """In the thread."""
        self._lock.acquire()

    def pass_on(self) -> None:
        """From the event loop: the thread runs until it rests or ends."""
        if not self.is_given:
            self.is_given = True
            self._turns.go_on(self._lock.release)

    def release(self) -> None:
        """From any thread: its turn comes soon."""
        self._turns.loop.call_soon_threadsafe(self.pass_on)


class Turns:
    """Either the loop runs or one thread does."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.home = threading.get_ident()
        self.threads: dict[int, None] = {}  # that take turns with the loop, by their identity
        self.on_wait: Callable[[float], bool] = lambda real_s: False  # True gives the thread up
        self.is_over = False
        self.running = 0  # the thread that had the last turn
        self.is_waiting = False  # the loop, for it
        self._back = threading.Lock()
        self._back.acquire()
        self._resting: dict[Baton, None] = {}

    def is_here(self) -> bool:
        """Whether the calling thread lives in the simulation. Others that the process has, such as
        a library's that reports every ten seconds, go on in real time."""
        ident = threading.get_ident()
        return ident == self.home or ident in self.threads

    def is_stepped(self) -> bool:
        return threading.get_ident() in self.threads

    def go_on(self, wake: Callable[[], object]) -> None:
        """From the loop: wakes a thread, and returns when that rests or has ended."""
        self.is_waiting = True
        wake()
        waited_s = 0.0
        while not self._back.acquire(timeout=LOOK_S):
            waited_s += LOOK_S
            if self.on_wait(waited_s):
                break
        self.is_waiting = False

    def begin(self) -> None:
        """In a thread that has its first turn."""
        self.running = threading.get_ident()
        self.threads[self.running] = None

    def end(self) -> None:
        del self.threads[threading.get_ident()]
        self._give_back()

    def _give_back(self) -> None:
        with suppress(RuntimeError):  # the loop has given this thread up
            self._back.release()

    def rest(self, baton: Baton) -> None:
        """From such a thread: others go on until it is woken. ThreadStopped at the end, and when
        its worker is killed, so that it lets go of its locks."""
        process = PROCESS.get()
        self._check(process)
        self._resting[baton] = None
        if process is not None:
            process.on_kill[baton.pass_on] = None
        self._give_back()
        baton.take()
        self.running = threading.get_ident()
        self._resting.pop(baton, None)
        if process is not None:
            process.on_kill.pop(baton.pass_on, None)
        self._check(process)

    def _check(self, process: Process | None) -> None:
        if self.is_over or (process is not None and process.is_dead):
            raise ThreadStopped

    def begin_with(self, baton: Baton) -> bool:
        """In a new thread, for its first turn; False if the simulation is over before that."""
        baton.take()
        self._resting.pop(baton, None)
        self.begin()
        return not self.is_over

    def new_thread(self) -> Baton:
        """With which it will begin."""
        baton = Baton(self)
        self._resting[baton] = None
        return baton

    def pause(self, seconds: float) -> None:
        """`time.sleep` of such a thread."""
        baton = Baton(self)
        self.loop.call_later(max(seconds, 0.0), baton.pass_on)
        self.rest(baton)

    def close(self) -> None:
        """Nobody waits for what still rests."""
        self.is_over = True
        while self._resting:
            self._resting.popitem()[0].pass_on()


class SteppedThreads(JobThreads):
    """Those of one worker, or of whatever calls `asyncio.to_thread`."""

    def __init__(self, turns: Turns) -> None:
        super().__init__()
        self._turns = turns

    def run(self, function: Callable[[], Any], waiter: Future | None = None) -> Future:
        begun: list[asyncio.Future[Any]] = []
        run = super().run
        self._turns.go_on(lambda: begun.append(run(function, waiter)))
        return begun[0]

    def _answer(self, ended: Future, function: Callable[[], Any], waiter: Future | None) -> None:
        self._turns.begin()
        try:
            super()._answer(ended, function, waiter)
        finally:
            self._turns.end()

    def _tell(
        self, ended: Future, value: Any, error: BaseException | None, waiter: Future | None
    ) -> None:
        super()._tell(ended, value, error, waiter)
        if isinstance(error, ThreadStopped) and not ended.cancelled():
            ended.exception()  # seen: nobody of a killed worker asks, and that would be logged


class SteppedQueue:
    """In place of a SimpleQueue by which the loop tells a thread what to do."""

    def __init__(self, turns: Turns) -> None:
        self._turns = turns
        self._items: deque[Any] = deque()
        self._waiting: Baton | None = None

    def put(self, item: Any) -> None:
        self._items.append(item)
        if (baton := self._waiting) is not None:
            self._waiting = None
            baton.pass_on()

    def get(self, timeout: float | None = None) -> Any:
        if not self._items:
            self._waiting = Baton(self._turns)
            self._turns.rest(self._waiting)
        return self._items.popleft()


class OwnLoop:
    """In place of the thread that blocking calls of an application use."""

    is_alive = True

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        if asyncio._get_running_loop() is not None:
            work.close()
            raise RuntimeError(
                "a blocking call within async code would stop the simulation: await the same call "
                "without _sync"
            )
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    call = run

    def stop(self) -> None:
        """It is the test's."""
