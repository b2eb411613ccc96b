"""What jobs use: the CPU time of their steps on the event loop, of their thread, or of their
process.

Memory belongs to a process, so it is told only of jobs that have one for themselves.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from ..application.context import CURRENT

KIB = 1024
# Telling a measure takes worker and cluster longer than a job that does next to nothing.
TOLD_NS_MIN = 100_000
SHORT_NS = 50_000


class ProcessMeter:
    """Of the process that makes it, which runs one job at a time."""

    def __init__(self) -> None:
        self._knows_peak = False
        with suppress(OSError):  # no Linux, or a sandbox
            Path("/proc/self/clear_refs").write_text("5")  # the peak is what it holds now
            self._knows_peak = True
        self._began_us = _cpu_us()

    def read(self) -> tuple[int, int]:
        """Microseconds of CPU time, also of programs that have ended meanwhile, and the most memory
        in bytes; 0: not known."""
        return _cpu_us() - self._began_us, _peak_bytes() if self._knows_peak else 0


def _cpu_us() -> int:
    if sys.platform == "win32":
        return time.process_time_ns() // 1000
    import resource

    whose = resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN
    used = [resource.getrusage(who) for who in whose]
    return round(sum(each.ru_utime + each.ru_stime for each in used) * 1e6)


def _peak_bytes() -> int:
    with suppress(OSError, ValueError, IndexError):
        status = Path("/proc/self/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * KIB
    return 0


def peak_of_child(most_kib: int) -> int:
    """In bytes, of what `wait4` says; 0: not known. A child begins with the peak of whoever started
    it, so only a higher one is its own."""
    own = _peak_bytes()
    return most_kib * KIB if 0 < own < most_kib * KIB else 0


def in_thread(function: Callable[[], Any]) -> Any:
    """Calls a function in the thread that a job has, and tells what it used there."""
    began_ns = time.thread_time_ns()
    try:
        return function()
    finally:
        CURRENT.get()().has_used((time.thread_time_ns() - began_ns) // 1000, 0)


class LoopMeter:
    """Of one event loop. Reading a thread's CPU time is a call of the system, which takes longer
    than a short job, so for SHORT_NS after a reading it is taken to go as the wall clock does."""

    __slots__ = ("ahead_ns", "fresh_until_ns")

    def __init__(self) -> None:
        self.fresh_until_ns = self.ahead_ns = 0

    def read(self, now_ns: int) -> None:
        """Notes how far the wall clock, which shows that time, is ahead of the CPU time."""
        self.ahead_ns, self.fresh_until_ns = now_ns - time.thread_time_ns(), now_ns + SHORT_NS

    def around(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        """The same function, measured."""
        return lambda *args, **kwargs: OnLoop(function(*args, **kwargs), self)


class OnLoop(Generator[Any, Any, Any]):
    """Awaits something of a job, and tells the CPU time of its steps. Others have the loop between
    them, and so have tasks that it starts."""

    __slots__ = ("_meter", "_ns", "cr_await")

    def __init__(self, work: Awaitable[Any], meter: LoopMeter) -> None:
        # Named as that of a coroutine, for those who look where a task waits.
        self.cr_await: Any = work if hasattr(work, "send") else work.__await__()
        self._meter = meter
        self._ns = 0

    def __await__(self) -> Self:
        return self

    def send(self, value: Any = None, error: tuple[Any, ...] = ()) -> Any:
        meter, began_ns, has_ended = self._meter, time.perf_counter_ns(), True
        if began_ns > meter.fresh_until_ns:
            meter.read(began_ns)
        ahead_ns = meter.ahead_ns
        try:
            awaited = self.cr_await.throw(*error) if error else self.cr_await.send(value)
            has_ended = False
            return awaited
        finally:
            ended_ns = time.perf_counter_ns()
            took_ns = ended_ns - began_ns
            if took_ns > SHORT_NS:
                meter.read(ended_ns)
                took_ns = max(took_ns - (meter.ahead_ns - ahead_ns), 0)
            self._ns += took_ns
            del error  # Its traceback has this frame.
            if has_ended and self._ns >= TOLD_NS_MIN:
                CURRENT.get()().has_used(self._ns // 1000, 0)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self.send(None, error)

    def close(self) -> None:
        self.cr_await.close()
