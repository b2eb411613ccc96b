"""Delivers the results of concurrent durable calls in the order in which they ended.

A race therefore has the same winner in every attempt. Before a result is delivered, the code gets a
few loop iterations (turns) to make every call that had begun before that result. New work starts
after the replay.

A call that a timer of the code has caused needs more than a few turns, because that timer runs
again in real time. Later results wait until the code has made that call.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from heapq import heapify, heappop, heappush

from ...wire.durable import StepView
from .recorded_cancels_and_timeouts import SavedInterruption

ITERATIONS = 3  # loop iterations that code needs to act on one result
ITERATIONS_MAX = 30  # for code that has changed, or does other things first


class ReplayQueue:
    """Delivers the results of durable calls one at a time, in journal order, so that a race has the
    same winner in every attempt.

    `saved` holds the records that the code has not asked for yet. `unprompted` holds the calls that
    the code will make only after one of its own timers expires. Both are indexed by step key.
    """

    def __init__(
        self,
        saved: dict[bytes, StepView],
        unprompted: dict[bytes, SavedInterruption] | None = None,
        on_idle: Callable[[], None] = lambda: None,
    ) -> None:
        self._unprompted = {} if unprompted is None else unprompted
        self._awaited_key: bytes | None = None  # the call in `_unprompted` that holds results back
        self._changed: asyncio.Future[None] | None = None  # ends one wait for that call
        self._on_idle = on_idle
        self._saved = saved
        self._start_positions: list[tuple[int, bytes]] | None = None  # built on first use
        self._requests: list[tuple[float, int, asyncio.Future[None]]] = []
        # positions that `keeping` has reserved
        self._reserved: dict[float, asyncio.Future[None]] = {}
        self._sequence = 0
        self._delivery_task: asyncio.Task[None] | None = None
        self.is_giving = (
            False  # Results are being delivered. Invariant: `_delivery_task` is not None.
        )

    def turn(self, place: float) -> asyncio.Future[None]:
        """Returns a future that is done when the result at this position may be delivered."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sequence += 1
        heappush(self._requests, (place, self._sequence, future))
        self._start_delivery()
        self._wake()
        return future

    def began(self, key: bytes, *, is_new: bool) -> bool:
        """Notes that the code has made the call `key`, and returns whether the replay expected it
        as a call that follows a timer. If the journal lacks the call (`is_new`), it takes the place
        of the call that the replay is waiting for, which a deploy may have removed."""
        if key not in self._unprompted and is_new and self._awaited_key is not None:
            key = self._awaited_key
        self._wake()
        return self._unprompted.pop(key, None) is not None

    def _wake(self) -> None:
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)

    @contextmanager
    def keeping(self, place: float) -> Iterator[None]:
        """Reserves the journal position `place` during the block, so that no later result is
        delivered first. The caller must call `turn` right after the block."""
        released = self._reserved[place] = asyncio.get_running_loop().create_future()
        try:
            yield
        finally:
            del self._reserved[place]
            released.set_result(None)

    async def over(self) -> None:
        """Waits until the delivery of results has ended, which means that no call has asked for a
        result for a few event loop iterations."""
        if self._delivery_task is None and not self._saved:
            return
        await yield_to_loop(ITERATIONS)
        while self._delivery_task is not None:
            await asyncio.wait((self._delivery_task,))

    def _start_delivery(self) -> None:
        if self._delivery_task is None:
            loop = asyncio.get_running_loop()
            self._delivery_task = loop.create_task(self._deliver_in_order(), context=Context())
            self.is_giving = True

    async def _deliver_in_order(self) -> None:
        try:
            while self._requests:
                await yield_to_loop(ITERATIONS)
                for _ in range(ITERATIONS_MAX):
                    if not self._expects_earlier_call(self._requests[0][0]):
                        break
                    await asyncio.sleep(0)
                if self._unprompted:
                    await self._await_unprompted()
                while (first := min(self._reserved, default=math.inf)) < self._requests[0][0]:
                    await asyncio.wait((self._reserved[first],))
                future = heappop(self._requests)[2]
                if not future.done():
                    future.set_result(None)
            await yield_to_loop(ITERATIONS)
        finally:
            self._delivery_task, self.is_giving = None, False
            if self._requests:  # A request came during the last iterations.
                self._start_delivery()
            else:
                self._on_idle()

    async def _await_unprompted(self) -> None:
        """Waits until the code has repeated the calls that, in an earlier attempt, followed one of
        its own timers and began before the next result. The wait for each call is limited."""
        loop, due = asyncio.get_running_loop(), 0.0
        while self._unprompted:
            key = min(self._unprompted, key=lambda each: self._unprompted[each].place)
            if self._unprompted[key].place > self._requests[0][0]:
                break
            if key != self._awaited_key:
                self._awaited_key, due = key, loop.time() + self._unprompted[key].wait_seconds
            self._changed = loop.create_future()
            if not (await asyncio.wait((self._changed,), timeout=due - loop.time()))[0]:
                self._unprompted.pop(key, None)
            await yield_to_loop(ITERATIONS)  # The call asks for its own result.
        self._awaited_key = None

    def _expects_earlier_call(self, position: float) -> bool:
        """Returns whether the code has yet to make a saved call that began before this position."""
        if self._start_positions is None:
            self._start_positions = [(item.began, key) for key, item in self._saved.items()]
            heapify(self._start_positions)
        while self._start_positions and self._start_positions[0][1] not in self._saved:
            heappop(self._start_positions)
        return bool(self._start_positions) and self._start_positions[0][0] < position


async def yield_to_loop(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)
