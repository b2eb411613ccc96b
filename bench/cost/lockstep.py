"""Runs the event loop of a node or a worker, one step for each command of the conductor."""

import asyncio
import heapq
import itertools
import time
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

import uvloop

lazy from bench.cost.process import Control

TURNS = 6  # A role has handled its input after this many turns of its event loop.
SLOW_TIMER_S = 0.25  # Such timers drive periodic work, which is measured apart from the jobs.


class Timer:
    """A timer of the `SteppedLoop`."""

    def __init__(self, due: float, callback: Any, arguments: Any, context: Context) -> None:
        self._due = due
        self._call: tuple[Any, Any] | None = callback, arguments
        self.context = context

    def when(self) -> float:
        return self._due

    def cancel(self) -> None:
        self._call = None

    def cancelled(self) -> bool:
        return self._call is None

    def fire(self) -> None:
        if self._call is not None:
            self._call[0](*self._call[1])


Timers = list[tuple[float, int, Timer]]  # a heap


class SteppedLoop(uvloop.Loop):
    """uvloop with timers that follow the conductor's clock, and without executor threads."""

    def __init__(self) -> None:
        super().__init__()
        self.quick_timers: Timers = []
        self.slow_timers: Timers = []
        self._numbers = itertools.count()
        self.time = time.monotonic  # type: ignore[method-assign]

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Any = None) -> Any:
        if delay < 0.0005:  # uvloop rounds to milliseconds.
            return self.call_soon(callback, *arguments, context=context)
        due = self.time() + delay
        timer = Timer(due, callback, arguments, context or copy_context())
        timers = self.quick_timers if delay < SLOW_TIMER_S else self.slow_timers
        heapq.heappush(timers, (due, next(self._numbers), timer))
        return timer

    def start_due(self, timers: Timers) -> None:
        while timers and timers[0][0] <= self.time():
            timer = heapq.heappop(timers)[2]
            if not timer.cancelled():
                self.call_soon(timer.fire, context=timer.context)

    def run_in_executor(self, executor: Any, function: Any, *arguments: Any) -> Any:
        future = self.create_future()
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future


class LoopRole:
    """A role with an event loop. Any command but `step` starts the async method of that name."""

    def __init__(self, control: Control) -> None:
        self.control = control
        self._command: asyncio.Future[Any] | None = None

    def progress(self) -> Any:
        """Return what the conductor learns from each step."""

    def run_threads(self) -> None:
        """Do the work of other threads, in the middle of a step."""

    def serve(self) -> None:
        make_loop: Callable[[], uvloop.Loop] = (
            SteppedLoop if self.control.is_lockstep else uvloop.Loop
        )
        make_loop().run_until_complete(self._serve())

    async def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            command, argument = await loop.run_in_executor(None, self.control.receive)
            if command == "result":
                assert self._command is not None
                self.control.reply([self._command.result()] if self._command.done() else [])
                continue
            if command != "step":
                self._command = asyncio.ensure_future(getattr(self, command)(argument))
            elif isinstance(loop, SteppedLoop):
                await self._step(loop, holds_slow_timers=argument)
            self.control.reply(self.progress())

    async def _step(self, loop: SteppedLoop, holds_slow_timers: bool) -> None:
        """Handle input before timers, as a busy process does."""
        for _ in range(TURNS):
            await asyncio.sleep(0)
        self.run_threads()
        loop.start_due(loop.quick_timers)
        if not holds_slow_timers:
            loop.start_due(loop.slow_timers)
        for _ in range(TURNS):
            await asyncio.sleep(0)
