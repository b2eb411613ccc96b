"""Interrupts a coroutine that blocks the event loop beyond its timeout.

A blocked loop cannot cancel anything, but a signal still interrupts `time.sleep`, a blocked socket
or a runaway regular expression. Only C code that never checks for signals keeps running.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from pathlib import Path
from types import FrameType

from ..executors import measuring

RING_SECONDS = 1.0
HERE = str(Path(__file__).parent), measuring.__file__  # `measuring` wraps each step of a job.


class LoopAlarm:
    """A SIGALRM timer that fires while the event loop is blocked. Use it only on the main
    thread."""

    def __init__(self, is_out_of_time: Callable[[asyncio.Task[None]], bool]) -> None:
        """`is_out_of_time` tells whether the job of the running task has exceeded its timeout."""
        self._is_out_of_time = is_out_of_time
        self._handler = self._ring
        self._before = signal.signal(signal.SIGALRM, self._handler)

    def postpone(self) -> None:
        """Restarts the timer, because the loop is responsive."""
        # A task has installed its own handler.
        if signal.getsignal(signal.SIGALRM) is not self._handler:
            signal.signal(signal.SIGALRM, self._handler)
        signal.setitimer(signal.ITIMER_REAL, RING_SECONDS, RING_SECONDS)

    def rest(self) -> None:
        """Stops the timer while no job runs."""
        signal.setitimer(signal.ITIMER_REAL, 0)

    def close(self) -> None:
        """Restores the previous signal handler."""
        self.rest()
        signal.signal(signal.SIGALRM, self._before or signal.SIG_DFL)

    def _ring(self, number: int, frame: FrameType | None) -> None:
        if frame is None or frame.f_code.co_filename.startswith(HERE):
            return  # the job has returned already
        try:
            task = asyncio.current_task()
        except RuntimeError:  # between two turns of the loop
            return
        if task is not None and self._is_out_of_time(task):
            raise asyncio.CancelledError("blocked the event loop beyond its timeout")
