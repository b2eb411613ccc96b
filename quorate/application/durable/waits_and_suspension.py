"""Tracks the waits of a durable function, and suspends the function when it is idle.

A waiting function frees its slot. When it has been idle for a while, it leaves its worker: the
cluster first records when to resume it, and only then is the coroutine dropped. A later attempt
replays the saved steps.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context as Variables
from typing import TYPE_CHECKING, Any, NamedTuple

from ...errors import QuorateError
from .idle_detection import BUSY, SEEN_SECONDS, TIMED, WAITING, attempt_tasks, idle_state
from .step_store_interface import JOB_LOST_CODES, DurableRequest, Store

if TYPE_CHECKING:
    from ..context import Context
    from .function_attempt import Function

SUSPEND_SECONDS_MAX = 10 * 365 * 86_400.0
PAUSES_MAX = 10  # the longest interval between idle checks, as a multiple of `stay_seconds`

IDLE_ITERATIONS = 5

Waited = asyncio.Future[None]


class Suspension(NamedTuple):
    """A possible suspension: how long it lasts, and which asyncio tasks it ends."""

    away_seconds: float
    tasks: list[asyncio.Task[Any]]


class OpenWaits:
    """The open waits of one attempt. All times are on the store's clock."""

    def __init__(self, context: Context, function: Function, store: Store) -> None:
        self._context = context
        self._function = function
        self._store = store
        self._by_key: dict[bytes, Waited] = {}
        self._due_times: dict[Waited, float] = {}
        self._ended_while_suspending: list[
            Waited
        ] = []  # waits that ended while the function was leaving
        self._is_suspending = False
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        # when half of the job's timeout has passed, on the monotonic clock
        self._half_timeout_at = math.inf
        if context.stop_at:
            now = time.monotonic()
            self._half_timeout_at = now + (context.stop_at - now) / 2
        self.has_left = False
        self.holds = False

    async def until(self, due: float, key: bytes | None = None) -> None:
        """Returns at the time `due`, or when `wake` is called with `key`."""
        loop = asyncio.get_running_loop()
        future: Waited = loop.create_future()
        delay = due - self._store.time()
        if delay <= 0 and not self._is_suspending:
            return
        timer = None
        if delay < math.inf:
            timer = loop.call_later(delay, self._end, future, context=Variables())
        self._due_times[future] = due
        if key is not None:
            self._by_key[key] = future
        self._context.waits(+1)
        self._schedule_idle_check()
        try:
            await future
        finally:
            del self._due_times[future]
            self._by_key.pop(key or b"", None)
            self._context.waits(-1)
            if timer is not None:
                timer.cancel()
            if not self._due_times and self._timer is not None:
                self._timer.cancel()

    def wake(self, key: bytes) -> None:
        """Wakes the wait with this key."""
        if (future := self._by_key.get(key)) is not None:
            self._end(future)

    def wake_due(self) -> None:
        """Wakes the waits that are due, in case the clock has jumped."""
        now = self._store.time()
        for future in [future for future, due in self._due_times.items() if due <= now]:
            self._end(future)

    def _end(self, future: Waited) -> None:
        if self._is_suspending:
            self._ended_while_suspending.append(future)
        elif not future.done():
            future.set_result(None)

    def is_all_waiting(self, others: Iterable[Waited]) -> bool:
        """Returns whether the function is idle: all its asyncio tasks wait only for durable waits,
        for each other or for the futures in `others`."""
        thread_futures = self._context.joined()
        if thread_futures is None or self._function.timers.are_hidden:
            return False
        return (
            idle_state(attempt_tasks(self._context), [*self._due_times, *thread_futures, *others])
            == WAITING
        )

    # -- leaving ---------------------------------------------------------------------------------

    @property
    def _should_suspend_soon(self) -> bool:
        """Whether the function should leave soon, as others need its resources or the worker
        stops."""
        return self.holds or self._context.shutdown_requested or self._context.is_full

    def _schedule_idle_check(self, pause: float = 0.0) -> None:
        """Schedules the next idle check, at least `pause` seconds from now."""
        if self._timer is not None:
            self._timer.cancel()
        timeouts = self._store.suspend_timeouts
        stay_seconds = timeouts.stay_seconds
        if self._should_suspend_soon:
            stay_seconds = min(stay_seconds, timeouts.held_seconds)
        until_half = max(self._half_timeout_at - time.monotonic(), timeouts.held_seconds)
        # Jitter spreads the checks of functions that began to wait together.
        seconds = max(min(stay_seconds, until_half), pause) * random.uniform(1.0, 1.1)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(seconds, self.consider, pause, context=Variables())

    def consider(self, paused: float = 0.0) -> None:
        """Starts the suspension if the function is idle, and otherwise schedules another check."""
        if self._is_suspending or self.has_left or not self._due_times:
            return
        if self._possible_suspension(asyncio.get_running_loop().time() - SEEN_SECONDS) is None:
            stay_seconds, held_seconds, _ = self._store.suspend_timeouts
            max_pause = 0.0 if self._context.shutdown_requested else stay_seconds * PAUSES_MAX
            self._schedule_idle_check(min(max(paused * 2, held_seconds), max_pause))
            return
        self._is_suspending = True
        self._task = asyncio.get_running_loop().create_task(self._suspend(), context=Variables())

    def _possible_suspension(self, since: float) -> Suspension | None:
        """Checks whether the function can be suspended now, and returns the `Suspension`. Returns
        None if the function is busy or its wait is short.

        The tasks come from a snapshot taken after `since`. During a shutdown, a function that waits
        under its own timers is also released, and resumes at once on another worker.
        """
        context, is_stopping = self._context, self._context.shutdown_requested
        away_seconds = max(min(self._due_times.values(), default=0.0) - self._store.time(), 0.0)
        thread_futures = context.joined()
        if (
            context.is_stopped
            or not self._due_times
            or thread_futures is None
            or self._function.is_busy
        ):
            return None
        if away_seconds < self._store.suspend_timeouts.away_seconds_min and not is_stopping:
            return None
        tasks = attempt_tasks(context, since)
        state = idle_state(tasks, [*self._due_times, *thread_futures])
        if self._function.timers.are_hidden:
            state = min(state, TIMED)
        if state == TIMED and not is_stopping:
            self._store.stays(tasks, away_seconds)
        if state == BUSY or (state == TIMED and not is_stopping):
            return None
        return Suspension(0.0 if state == TIMED else min(away_seconds, SUSPEND_SECONDS_MAX), tasks)

    async def _suspend(self) -> None:
        """Suspends the function. No wait ends meanwhile, or the code after it would run twice."""
        considered_at, pause = (
            asyncio.get_running_loop().time(),
            self._store.suspend_timeouts.held_seconds,
        )
        with suppress(QuorateError):  # The next call of the function gets this error, too.
            await self._function.save_decisions()
        await asyncio.sleep(pause)  # Functions that leave together share one task snapshot.
        for _ in range(IDLE_ITERATIONS):  # A task that has just ended may be about to wake others.
            await asyncio.sleep(0)
        suspension = self._possible_suspension(considered_at)
        # The cluster would not know about waits that have ended meanwhile.
        if (
            suspension is not None
            and not self._ended_while_suspending
            and not self._function.has_unsaved_decisions
        ):
            move = DurableRequest(
                "leave", known=self._function.ended_waits, seconds=suspension.away_seconds
            )
            try:
                code = (await self._store.send_move(move)).code
            except QuorateError as error:
                code = error.code
            if code in ("", *JOB_LOST_CODES):
                self.has_left = True
                self._context.leave(suspension.tasks)
                return
            if code != "news":
                pause = self._store.suspend_timeouts.stay_seconds
        self._is_suspending = False
        ended_waits, self._ended_while_suspending = self._ended_while_suspending, []
        for future in ended_waits:
            self._end(future)
        await self._function.poll()
        if self._due_times:
            self._schedule_idle_check(pause)
