"""Gives the event loop's spare time to chores: long computations such as scans and spilling.

All other work on the loop is the *foreground*: requests, Raft, dispatch, and the host of an
embedded node. A request needs many turns of the loop, so a chore must not take a slice in each.

An event loop does not say whether it has work. So while chores wait, the scheduler times each turn
of the loop. After a few empty turns, the next chore gets a slice. Busy turns earn the chores
credit, with which they keep a minimum share of a saturated loop. Chores take turns.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextvars import Context
from weakref import WeakValueDictionary

SLICE_MS = 1
SATURATED_SLICE_MS_MAX = 8  # The longer the turns of a saturated loop, the longer its slices.
CREDIT_PER_BUSY_MS = 0.5  # So chores get a third of a saturated loop.
CREDIT_MS_MAX = 20.0  # It also bounds the debt of a slice that has overrun.
EMPTY_TURN_MS = 0.05
EMPTY_TURNS = 3  # A request has short turns too, as when a future wakes a task.

# By the `id` of the loop. A scheduler lives only while chores wait or run.
_schedulers: WeakValueDictionary[int, ChoreScheduler] = WeakValueDictionary()


def next_slice() -> asyncio.Future[int]:
    """Wait until the calling chore may go on. The result is the length of its slice in ms."""
    loop = asyncio.get_running_loop()
    scheduler = _schedulers.get(id(loop))
    if scheduler is None:
        scheduler = _schedulers[id(loop)] = ChoreScheduler(loop)
    return scheduler.enqueue()


class ChoreScheduler:
    """The queue of chores on one event loop, which all nodes on that loop share."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        # The time of uvloop has only whole milliseconds. That of another loop may be virtual.
        self._now = loop.time if isinstance(loop, asyncio.BaseEventLoop) else time.perf_counter
        self._context = Context()  # The scheduler belongs to no request.
        self._waiting: deque[asyncio.Future[int]] = deque()
        self._credit_ms = 0.0
        self._empty_turns = 0
        self._lap_began_s = self._now()
        self._soon(self._on_turn)

    def enqueue(self) -> asyncio.Future[int]:
        future = self._loop.create_future()
        self._waiting.append(future)
        return future

    def _soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(callback, context=self._context)

    def _lap_ms(self) -> float:
        began_s = self._lap_began_s
        self._lap_began_s = self._now()
        return (self._lap_began_s - began_s) * 1000

    def _count_foreground(self) -> None:
        busy_ms = self._lap_ms()
        self._empty_turns = self._empty_turns + 1 if busy_ms < EMPTY_TURN_MS else 0
        self._credit_ms = min(self._credit_ms + busy_ms * CREDIT_PER_BUSY_MS, CREDIT_MS_MAX)

    def _on_turn(self) -> None:
        self._count_foreground()
        if self._empty_turns >= EMPTY_TURNS:
            self._credit_ms = SLICE_MS
        if self._credit_ms < SLICE_MS:
            self._soon(self._on_turn)
            return
        # Callbacks run in order, so these two enclose exactly the slices.
        self._soon(self._count_foreground)
        self._grant_slices(int(self._credit_ms))
        self._soon(self._after_slices)

    def _grant_slices(self, total_ms: int) -> None:
        chores = min(len(self._waiting), total_ms // SLICE_MS)
        for _ in range(chores):
            future = self._waiting.popleft()
            if not future.cancelled():
                future.set_result(min(total_ms // chores, SATURATED_SLICE_MS_MAX))

    def _after_slices(self) -> None:
        self._credit_ms = max(self._credit_ms - self._lap_ms(), -CREDIT_MS_MAX)
        self._empty_turns = 0
        if self._waiting:
            self._soon(self._on_turn)
        else:
            del _schedulers[id(self._loop)]
