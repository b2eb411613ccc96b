"""Enforces a soft time limit by raising an exception that the task may catch.

In the main thread, as in a pool process, a signal raises the exception and also interrupts a
blocking call. In other threads, the exception is raised at the next Python instruction.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any

from ...application.durable.thread_call import ThreadCall
from .exceptions import SoftTimeLimitExceeded


def call_within(seconds: float | None, function: Callable[[], Any]) -> Any:
    """Calls the function, and raises SoftTimeLimitExceeded inside it after `seconds`."""
    if not seconds:
        return function()
    if threading.current_thread() is threading.main_thread() and hasattr(signal, "setitimer"):
        return _by_signal(seconds, function)
    call = ThreadCall(function, SoftTimeLimitExceeded)
    timer = threading.Timer(seconds, call.interrupt)
    timer.daemon = True
    timer.start()
    try:
        return call()
    finally:
        timer.cancel()


def _by_signal(seconds: float, function: Callable[[], Any]) -> Any:
    def on_alarm(number: int, frame: Any) -> None:
        raise SoftTimeLimitExceeded

    before = signal.signal(signal.SIGALRM, on_alarm)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        return function()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
