"""Ends a coroutine that has blocked the event loop beyond its timeout.

While the loop stands still it cannot cancel anything. The operating system can still interrupt the
code that holds it up: `time.sleep`, a socket that nobody answers, a regular expression without end.
Only computations inside of C that never look for signals go on.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from pathlib import Path
from types import FrameType

from ..executors import measuring

RING_SECONDS = 1.0
HERE = str(Path(__file__).parent), measuring.__file__  # which is around each step of a job


class LoopAlarm:
    """Rings while the loop stands still. On the main thread only; it uses SIGALRM."""

    def __init__(self, is_out_of_time: Callable[[asyncio.Task[None]], bool]) -> None:
        """`is_out_of_time` says of the task that runs whether its job's timeout has passed."""
        self._is_out_of_time = is_out_of_time
        self._handler = self._ring
        self._before = signal.signal(signal.SIGALRM, self._handler)

    def postpone(self) -> None:
        """The loop turns."""
        if signal.getsignal(signal.SIGALRM) is not self._handler:  # a task has left its own one
            signal.signal(signal.SIGALRM, self._handler)
        signal.setitimer(signal.ITIMER_REAL, RING_SECONDS, RING_SECONDS)

    def rest(self) -> None:
        """Nothing runs."""
        signal.setitimer(signal.ITIMER_REAL, 0)

    def close(self) -> None:
        """Gives the signal back to whoever had it."""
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
