"""A watchdog for the event loop: it measures timer lag and logs where a blocked loop is stuck.

On the loop, it observes a timer that fires anyway. A watchdog thread sleeps until the loop would
have been silent for too long, so it wakes about twice a second. Only another thread can capture the
stack of a blocked loop, and even that fails while a call holds the GIL.

That thread logs and measures the disk, so it can block together with the loop. A second thread,
which does neither, therefore decides that the loop is stuck for good.
"""

import _thread
import asyncio
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import PurePath
from types import FrameType

from cluster.utils.under_gevent import unpatched

from .busy_share import BusyShare

log = logging.getLogger("quorate.vitals")

PERIODIC_CHECK_S = 1.0
STALL_MEMORY_S = 1.0  # `stall_seconds` reports a stall for this long after it ends.
LOAD_WINDOW_S = 0.5  # The load is averaged over about this period.
# This share of a core counts as full load, as nodes often share cores with workers.
FULL_LOAD_SHARE = 0.3
OVERSLEPT_SHARE = 0.5  # If the thread wakes late by this share of `warn_ms`, it was paused too.
EXIT_CHECKS = 10  # The loop is stuck once this many checks in a row have found it silent.


class LoopWatchdog:
    """Detects and reports stalls of the event loop.

    `observe_ms` receives the lag of every timer. A stall of `warn_ms` is logged. After a stall of
    `exit_s`, a thread calls `on_stuck(why)` once. A value of 0 disables either check.
    The watchdog thread also calls `chores()` about once a second.
    """

    def __init__(
        self,
        observe_ms: Callable[[int], None],
        warn_ms: int,
        exit_s: float,
        on_stuck: Callable[[str], None] | None,
        periodic_check: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.stalls_total = 0
        self.longest_stall_s = 0.0
        self.busy = BusyShare()
        self._observe_ms = observe_ms
        self._warn_s = warn_ms / 1000
        self._exit_s = exit_s if on_stuck is not None else 0.0
        self._on_stuck = on_stuck
        self._periodic_check = periodic_check
        self._periodic_check_at = 0.0
        self._clock = clock
        self._thread: threading.Thread | None = None
        self._exit_thread: threading.Thread | None = None
        self._ended = threading.Event()
        self._loop_thread = 0
        self._loop_native_id = 0
        self._cpu_clock: int | None = None
        self._started_s = 0.0
        # Written by the loop, read by the thread.
        self._beat_s = 0.0
        self._beat_cpu_s = 0.0
        # Written by the thread, read by the loop.
        self._reported_beat_s = 0.0  # The last beat whose following stall was reported.
        # Used only by the loop.
        self._worst_lag_s = 0.0  # The worst lag within STALL_MEMORY_S.
        self._worst_lag_at_s = 0.0
        self._cpu_share = 0.0  # The share of time that the loop spends on the CPU.
        # Used only by the thread.
        self._ignore_before_s = 0.0  # Silence before this time does not count as a stall.
        self._expected_wake_s = 0.0

    @property
    def is_watching(self) -> bool:
        return self._thread is not None

    def load(self) -> float:
        """Return the loop's recent load, from 0 (idle) to 1 (saturated)."""
        return min(self._cpu_share / FULL_LOAD_SHARE, 1.0)

    # -- lifecycle -------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the watchdog. Call this on the loop, once its timers fire. Earlier lag is
        ignored."""
        self._loop_thread = unpatched(_thread, "get_ident")()
        self._loop_native_id = threading.get_native_id()
        if hasattr(time, "pthread_getcpuclockid"):
            self._cpu_clock = time.pthread_getcpuclockid(self._loop_thread)
        self._beat_s, self._beat_cpu_s = self._clock(), time.thread_time()
        self._started_s = self._beat_s
        self._thread = threading.Thread(target=self._run, name="loopwatch", daemon=True)
        self._thread.start()
        if self._exit_s and self._warn_s:
            self._exit_thread = threading.Thread(
                target=self._exit_if_stuck, name="loopexit", daemon=True
            )
            self._exit_thread.start()

    def stop(self) -> None:
        """Stop the watchdog. Call this before the loop's timers stop."""
        self._ended.set()
        for thread in filter(None, (self._thread, self._exit_thread)):
            thread.join()

    # -- on the loop -----------------------------------------------------------------------------

    def on_timer(self, due_s: float) -> None:
        """Record that a timer due at `due_s` has just fired."""
        if self._thread is None:
            return
        now_s = self._clock()
        # Lag from before the watchdog started does not count.
        lag_s = max(now_s - max(due_s, self._started_s), 0.0)
        previous_beat_s, previous_cpu_s = self._beat_s, self._beat_cpu_s
        self._beat_s, self._beat_cpu_s = now_s, time.thread_time()
        elapsed_s, cpu_s = now_s - previous_beat_s, self._beat_cpu_s - previous_cpu_s
        self._cpu_share = (self._cpu_share * LOAD_WINDOW_S + cpu_s) / (LOAD_WINDOW_S + elapsed_s)
        self._observe_ms(int(lag_s * 1000))
        self.longest_stall_s = max(self.longest_stall_s, lag_s)
        if lag_s > self._worst_lag_s or now_s - self._worst_lag_at_s > STALL_MEMORY_S:
            self._worst_lag_s, self._worst_lag_at_s = lag_s, now_s
        if self._warn_s and lag_s >= self._warn_s and self._reported_beat_s != previous_beat_s:
            self.stalls_total += 1
            log.warning(
                "the event loop stood still for %.2f s (%.2f s of it on the CPU) and no stack "
                "was captured: either one long call outside of Python blocked it, or the whole "
                "process was paused. If the CPU time is low, check for swapping, CPU throttling "
                "or a paused virtual machine",
                lag_s,
                cpu_s,
            )

    def stall_seconds(self) -> float:
        """Return the length of the current or most recent stall. I/O callbacks may run before
        timers after a stall, so this also counts the time since the last timer."""
        if self._thread is None:
            return 0.0
        now_s = self._clock()
        is_fresh = now_s - self._worst_lag_at_s <= STALL_MEMORY_S
        return max(now_s - self._beat_s, self._worst_lag_s if is_fresh else 0.0)

    # -- the thread ------------------------------------------------------------------------------

    def _run(self) -> None:
        pause_s = self._warn_s or PERIODIC_CHECK_S
        self._expected_wake_s = self._clock() + pause_s
        while not self._ended.wait(pause_s):
            pause_s = self.check(self._clock())

    def check(self, now_s: float) -> float:
        """Run one check, and return the seconds to sleep until the next."""
        if now_s - self._periodic_check_at >= PERIODIC_CHECK_S:
            self._periodic_check_at = now_s
            self.busy.measure(self._loop_native_id, now_s, self._beat_cpu_s)
            self._periodic_check()
        pause_s = self._watch(now_s) if self._warn_s else PERIODIC_CHECK_S
        self._expected_wake_s = self._clock() + pause_s
        return pause_s

    def _watch(self, now_s: float) -> float:
        beat_s = self._beat_s
        is_reported = self._reported_beat_s == beat_s
        overslept_s = now_s - self._expected_wake_s
        if overslept_s > self._warn_s * OVERSLEPT_SHARE:
            # The whole process was paused, so restart the measurement. If the loop is already known
            # to be stuck, subtract only the time that this thread missed.
            self._ignore_before_s = (
                self._stall_start_s(beat_s) + overslept_s if is_reported else now_s
            )
        stall_s = now_s - self._stall_start_s(beat_s)
        if stall_s < self._warn_s:
            return self._warn_s - stall_s
        if not is_reported:
            self._reported_beat_s = beat_s
            self.stalls_total += 1
            log.warning("%s", self._describe_stall(now_s - beat_s))
        return min(self._warn_s, PERIODIC_CHECK_S)

    def _stall_start_s(self, beat_s: float) -> float:
        return max(beat_s, self._ignore_before_s)

    def _describe_stall(self, stall_s: float) -> str:
        frame = sys._current_frames().get(self._loop_thread)
        return (
            f"the event loop has stood still for {stall_s:.2f} s{self._cpu_time_text()}: "
            f"{stack_line(frame)}"
        )

    def _cpu_time_text(self) -> str:
        if self._cpu_clock is None:
            return ""
        cpu_s = time.clock_gettime(self._cpu_clock) - self._beat_cpu_s
        return f" ({cpu_s:.2f} s of it on the CPU)"

    def _exit_if_stuck(self) -> None:
        """Count checks instead of time, so that a pause of the whole process counts only once."""
        assert self._on_stuck is not None
        silent_checks = 0
        while silent_checks < EXIT_CHECKS:
            beat_s = self._beat_s
            if self._ended.wait(self._exit_s / EXIT_CHECKS):
                return
            silent_checks = silent_checks + 1 if self._beat_s == beat_s else 0
        self._on_stuck(self._describe_stall(self._clock() - self._beat_s))


# -- stack dumps -----------------------------------------------------------------------------------
# Formats the stacks of threads and asyncio tasks as single lines, for diagnostics.

FRAMES_MAX = 30
PARTS_SHOWN = 3  # Trailing path components shown: enough to find a file without exposing the host.
TASKS_MAX = 2_000


def stack_line(frame: FrameType | None, frames_max: int = FRAMES_MAX) -> str:
    """Format a stack as `file:line in function`, innermost first, joined by ` < `."""
    locations: list[str] = []
    while frame is not None and len(locations) < frames_max:
        locations.append(_frame_location(frame))
        frame = frame.f_back
    return " < ".join(locations + ["..."] * (frame is not None))


def _frame_location(frame: FrameType) -> str:
    path = "/".join(PurePath(frame.f_code.co_filename).parts[-PARTS_SHOWN:])
    return f"{path}:{frame.f_lineno} in {frame.f_code.co_name}"


def thread_stacks() -> list[str]:
    """Return one line per thread of this process."""
    frames = sys._current_frames()
    return [
        f"{thread.name}: {stack_line(frames.get(thread.ident or 0))}"
        for thread in threading.enumerate()
    ]


def task_stacks() -> tuple[int, list[str]]:
    """Return the number of tasks on the running loop and their stacks. Equal stacks share a
    line."""
    tasks = asyncio.all_tasks()
    counts: dict[str, int] = {}
    for line in map(_task_line, list(tasks)[:TASKS_MAX]):
        counts[line] = counts.get(line, 0) + 1
    by_count = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    return len(tasks), [f"{count} x {line}" for line, count in by_count]


def _task_line(task: asyncio.Task[object]) -> str:
    name = task.get_name()
    label = "task" if name.startswith("Task-") else name
    return f"{label}: {' < '.join(_await_chain(task.get_coro()))}"


def _await_chain(coroutine: object) -> Iterator[str]:
    """Yield the location of each coroutine in an await chain, outermost first."""
    for _ in range(FRAMES_MAX):
        frame = getattr(coroutine, "cr_frame", None)
        if frame is None:
            return
        yield _frame_location(frame)
        coroutine = getattr(coroutine, "cr_await", None)
