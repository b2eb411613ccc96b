"""Detects a stalled simulation, and reports what it waits for instead of hanging."""

import asyncio
import linecache
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from ...application.durable.interruptible_thread_call import ThreadStopped
from . import Stuck
from .patch_running_loop import BUSY_LOOP_MESSAGE
lazy from .deterministic_threads import ThreadScheduler
lazy from .patch_running_loop import SimulatedLoop

WAIT_S = 10.0  # The real time for which a thread may be idle.
WORK_S = 30.0  # The CPU time for which a thread may compute. Wall time would depend on the load.
YEARS_S = 2 * 366 * 86_400.0  # How long the test may wait for the same thing.
SIGNAL = signal.SIGURG  # A signal that programs rarely use.
SourceLine = tuple[str, int, str]  # file, number, function


class StallDetector:
    """Cancels a test that would wait forever."""

    def __init__(
        self, loop: SimulatedLoop, turns: ThreadScheduler, test: asyncio.Task[Any]
    ) -> None:
        self.why = ""
        self._cancels = 0
        self._cancelled_in_turn = -1  # The loop iteration of the latest cancellation.
        self._loop = loop
        self._thread_scheduler = turns
        self._test = test
        self._ended = threading.Event()
        self._cpu_s = self._start_cpu_s = self._idle_since_s = 0.0
        self._waiters: dict[int, object] = {}
        self._next_check_s = YEARS_S
        self._previous_handler: Any = None

    def begin(self) -> None:
        self._loop.clock.on_stuck = self.insist
        self._loop.clock.on_leap.append(self._check_test)
        self._thread_scheduler.on_wait = self._check_thread
        is_main = threading.current_thread() is threading.main_thread()
        if is_main:
            self._previous_handler = signal.signal(SIGNAL, _interrupt)
            threading.Thread(target=self._watch, name="quorate-stalls", daemon=True).start()

    def end(self) -> None:
        self._ended.set()
        if self._previous_handler is not None:
            signal.signal(SIGNAL, self._previous_handler)

    def stop(self, why: str) -> None:
        """Cancels the test, so that it raises `Stuck` with this reason."""
        if not self.why:
            busy_task = self._describe_busy_task() if why == BUSY_LOOP_MESSAGE else ""
            location = _describe(_await_chain(self._test))
            self.why = (
                f"{why}{busy_task}\n  the test waits here: {location}{self._describe_killed_task()}"
            )
            self._cancel()

    def insist(self, why: str) -> None:
        """Acts like `stop`, but also cancels a test that is stuck again during its cleanup."""
        if not self.why:
            self.stop(why)
        elif self._cancelled_in_turn != self._loop.clock.turns:
            self._cancel()

    def _describe_killed_task(self) -> str:
        waiter = self._test._fut_waiter  # type: ignore[attr-defined]
        name = None if waiter is None else self._loop.clock.killed.get(waiter)
        return "" if name is None else f"\n  that task has died with {name}"

    def _describe_busy_task(self) -> str:
        """Describes the task that keeps the loop busy."""
        for handle in self._loop._ready:
            task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
            if isinstance(task, asyncio.Task) and task is not self._test:
                return f": {_describe(_await_chain(task))}"
        return ""

    def _cancel(self) -> None:
        """Cancels the test, unless the signal from `_watch` has already ended the test."""
        if self.why:
            self._cancels += 1
            self._cancelled_in_turn = self._loop.clock.turns
            self._test.cancel()
            # A cancellation is passed on to the task that is awaited, and a dead one never ends.
            for task in [*self._loop.clock.killed]:
                asyncio.Future.cancel(task)

    @contextmanager
    def raising(self, note: Callable[[], str]) -> Iterator[None]:
        """Raises Stuck if this detector ended the block. Adds `note()` to any other exception."""
        try:
            yield
        except asyncio.CancelledError, ThreadStopped:
            if not self.why:
                raise
            why, self.why = self.why, ""
            while self._cancels:
                self._cancels -= 1
                self._test.uncancel()
            raise Stuck(f"{why}\n{note()}") from None
        except Exception as error:
            error.add_note(note())
            raise

    # -- time passes, and the test does nothing ----------------------------------------------------

    def _check_test(self, ahead_s: float) -> None:
        clock = self._loop.clock
        if clock.leapt_s < self._next_check_s:
            return
        self._next_check_s = clock.leapt_s + YEARS_S
        timer_arg_ids = {
            id(each) for _, timer in clock.lived.pending() for each in timer._args or ()
        }
        waiters = {
            id(task): task._fut_waiter  # type: ignore[attr-defined]
            for task in (self._test, *clock.of_test)
            if not task.done()
        }
        if waiters == self._waiters and not any(
            id(each) in timer_arg_ids for each in waiters.values()
        ):
            self.insist("the test has waited two years of simulated time for the same thing")
        self._waiters = waiters

    # -- time does not pass ------------------------------------------------------------------------

    def _check_thread(self, waited_s: float) -> bool:
        """Checks the thread that the loop waits for. Returns True if that thread is stuck."""
        ident = self._thread_scheduler.running
        cpu_s = _cpu_s(ident)
        if waited_s <= 1.0:
            self._start_cpu_s = cpu_s
        if waited_s <= 1.0 or cpu_s - self._cpu_s > 0.1:
            self._cpu_s, self._idle_since_s = cpu_s, waited_s
        exceeds_cpu_limit = cpu_s - self._start_cpu_s >= WORK_S
        if waited_s - self._idle_since_s < WAIT_S and not exceeds_cpu_limit:
            return False
        location = _describe(_stack_lines(sys._current_frames().get(ident)))
        if not exceeds_cpu_limit:
            why = "a synchronous function is blocked, and nothing else can run meanwhile"
            advice = "a function must not wait for a lock that a sleeping function holds"
        else:
            why, advice = (
                "a synchronous function does not return",
                "simulated time stands still while it computes",
            )
        self.stop(f"{why}: {location}\n  {advice}")
        return True

    def _watch(self) -> None:
        """Watches from a separate thread for async code that blocks the event loop."""
        clock, main_thread_id = self._loop.clock, self._thread_scheduler.main_thread_id
        turns, waited_s, cpu_s = -1, 0.0, 0.0
        while not self._ended.wait(1.0):
            if clock.turns != turns or self._thread_scheduler.is_waiting:
                turns, waited_s, cpu_s = clock.turns, 0.0, _cpu_s(main_thread_id)
                continue
            waited_s += 1.0
            cpu_used_s = _cpu_s(main_thread_id) - cpu_s
            if cpu_used_s >= WORK_S or (waited_s >= WAIT_S and cpu_used_s < waited_s / 100):
                location = _describe(_stack_lines(sys._current_frames().get(main_thread_id)))
                self.why = f"async code blocks the event loop: {location}"
                self._loop.call_soon_threadsafe(self._cancel)
                signal.pthread_kill(main_thread_id, SIGNAL)
                return


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise ThreadStopped


def _cpu_s(ident: int) -> float:
    """Returns a thread's CPU time, or that of the process if the system cannot measure threads."""
    clock_of: Callable[[int], int] | None = getattr(time, "pthread_getcpuclockid", None)
    try:
        return time.process_time() if clock_of is None else time.clock_gettime(clock_of(ident))
    except OSError:  # The thread has ended.
        return 0.0


def _stack_lines(frame: FrameType | None) -> Iterator[SourceLine]:
    """Yields the lines of a call stack, innermost first."""
    while frame is not None:
        yield frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name
        frame = frame.f_back


def _await_chain(task: asyncio.Task[Any]) -> list[SourceLine]:
    """Returns the chain of coroutines that a task awaits, innermost first."""
    lines: list[SourceLine] = []
    work: Any = task.get_coro()
    while work is not None:
        frame = getattr(work, "cr_frame", None) or getattr(work, "ag_frame", None)
        if frame is not None:
            lines.insert(0, (frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        work = getattr(work, "cr_await", None) or getattr(work, "ag_await", None)
    return lines


def _describe(lines: Iterator[SourceLine] | list[SourceLine]) -> str:
    """Formats the innermost line of the user's code."""
    frames = [*lines]
    user_frames = [line for line in frames if _is_user_code(line[0])]
    if not frames:
        return "nowhere"
    file, number, function = (user_frames or frames)[0]
    return f"{file}:{number} in {function}: {linecache.getline(file, number).strip()}"


PACKAGE = __file__.rpartition("/testing/")[0]


def _is_user_code(file: str) -> bool:
    libraries = (PACKAGE, "<", asyncio.__file__.rpartition("/asyncio/")[0])
    return not file.startswith(libraries) and "site-packages" not in file
