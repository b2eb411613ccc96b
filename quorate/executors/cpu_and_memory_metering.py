"""Measures the CPU time of jobs on the event loop, in threads and in processes.

Memory is measured only for jobs that have their own process. `UsageMeter` measures the whole
worker.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from ..application.context import CURRENT

KIB = 1024
# Less CPU time is not reported, because the report would cost more than the job.
REPORTED_NS_MIN = 100_000
SHORT_NS = 50_000
USAGE_SECONDS = 10.0  # between two reports of a worker's usage
THREADS_MAX = 2_000  # Beyond this many threads, a measurement looks for no further processes.


class ProcessMeter:
    """Measures the current process, which runs one job at a time, from the meter's creation on."""

    def __init__(self) -> None:
        self._knows_peak = False
        with suppress(OSError):  # no Linux, or a sandbox
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak to the current size
            self._knows_peak = True
        self._start_cpu_us = _cpu_us()

    def read(self) -> tuple[int, int]:
        """Returns the CPU microseconds, including finished children, and the peak bytes (0 if
        unknown)."""
        return _cpu_us() - self._start_cpu_us, _peak_bytes() if self._knows_peak else 0


class UsageMeter:
    """Measures the CPU and memory use of this process and of all its descendants."""

    def __init__(self) -> None:
        self._last_read_s, (self._cpu_s, _) = time.monotonic(), _tree_usage()
        self._due_s = 0.0

    def read(self) -> tuple[float, int | None] | None:
        """Returns the mean number of busy cores since the last reading, and the resident bytes if
        they are known. Returns None if the next report is not due yet."""
        now_s = time.monotonic()
        if now_s < self._due_s:
            return None
        cpu_s, memory_bytes = _tree_usage()
        # The total drops when a descendant is orphaned.
        cores = max(cpu_s - self._cpu_s, 0) / max(now_s - self._last_read_s, 0.01)
        self._last_read_s, self._cpu_s, self._due_s = now_s, cpu_s, now_s + USAGE_SECONDS
        return round(cores, 3), memory_bytes


def _tree_usage() -> tuple[float, int | None]:
    """Returns the CPU seconds and resident bytes of this process and its descendants. Without
    /proc, the memory is unknown, and a child's CPU time counts only when the child has ended."""
    ticks = pages = threads = 0
    pending_pids = [str(os.getpid())]
    while pending_pids:
        folder = Path("/proc", pending_pids.pop())
        with suppress(OSError, ValueError, IndexError):  # The process may just have ended.
            fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
            resident, shared = map(int, (folder / "statm").read_bytes().split()[1:3])
            pages += resident - shared if pages else resident  # Libraries count once.
            for thread in (folder / "task").iterdir():
                if (threads := threads + 1) > THREADS_MAX:
                    break
                with suppress(OSError):
                    pending_pids += (thread / "children").read_text().split()
    if not pages:
        return _cpu_us() / 1e6, None
    return ticks / os.sysconf("SC_CLK_TCK"), pages * os.sysconf("SC_PAGE_SIZE")


def _cpu_us() -> int:
    if sys.platform == "win32":
        return time.process_time_ns() // 1000
    import resource

    targets = resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN
    usages = [resource.getrusage(who) for who in targets]
    return round(sum(each.ru_utime + each.ru_stime for each in usages) * 1e6)


def _peak_bytes() -> int:
    with suppress(OSError, ValueError, IndexError):
        status = Path("/proc/self/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) * KIB
    return 0


def child_peak_memory(most_kib: int) -> int:
    """Returns a child's peak memory in bytes, from the value of `wait4`, or 0 if it is unknown. A
    child inherits its parent's peak, so only a higher value is its own."""
    parent_peak = _peak_bytes()
    return most_kib * KIB if 0 < parent_peak < most_kib * KIB else 0


def in_thread(function: Callable[[], Any]) -> Any:
    """Calls a function in the job's thread, and reports the CPU time that it used."""
    started_ns = time.thread_time_ns()
    try:
        return function()
    finally:
        CURRENT.get()().has_used((time.thread_time_ns() - started_ns) // 1000, 0)


class LoopMeter:
    """Estimates CPU time on one event loop. Reading it is a system call that costs more than a
    short job, so for SHORT_NS after a reading the wall clock is used instead."""

    __slots__ = ("ahead_ns", "fresh_until_ns")

    def __init__(self) -> None:
        self.fresh_until_ns = self.ahead_ns = 0

    def read(self, now_ns: int) -> None:
        """Reads the thread's CPU time, and stores its offset from the wall clock time `now_ns`. For
        the next SHORT_NS, CPU time is estimated from that offset."""
        self.ahead_ns, self.fresh_until_ns = now_ns - time.thread_time_ns(), now_ns + SHORT_NS

    def around(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        """Wraps an async function so that its CPU time is reported."""
        return lambda *args, **kwargs: MeteredAwaitable(function(*args, **kwargs), self)


class MeteredAwaitable(Generator[Any, Any, Any]):
    """Wraps a job's awaitable, and reports the CPU time spent in it. Tasks that it starts are not
    counted."""

    __slots__ = ("_meter", "_ns", "cr_await")

    def __init__(self, work: Awaitable[Any], meter: LoopMeter) -> None:
        # It has a coroutine's attribute name, for code that inspects where a task waits.
        self.cr_await: Any = work if hasattr(work, "send") else work.__await__()
        self._meter = meter
        self._ns = 0

    def __await__(self) -> Self:
        return self

    def send(self, value: Any = None, error: tuple[Any, ...] = ()) -> Any:
        meter, started_ns, has_ended = self._meter, time.perf_counter_ns(), True
        if started_ns > meter.fresh_until_ns:
            meter.read(started_ns)
        ahead_ns = meter.ahead_ns
        try:
            awaited = self.cr_await.throw(*error) if error else self.cr_await.send(value)
            has_ended = False
            return awaited
        finally:
            ended_ns = time.perf_counter_ns()
            duration_ns = ended_ns - started_ns
            if duration_ns > SHORT_NS:
                meter.read(ended_ns)
                duration_ns = max(duration_ns - (meter.ahead_ns - ahead_ns), 0)
            self._ns += duration_ns
            del error  # Its traceback has this frame.
            if has_ended and self._ns >= REPORTED_NS_MIN:
                CURRENT.get()().has_used(self._ns // 1000, 0)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self.send(None, error)

    def close(self) -> None:
        self.cr_await.close()
