"""Detects a stalled simulation, and reports what it waits for instead of hanging."""

from __future__ import annotations

import asyncio
import linecache
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import TYPE_CHECKING, Any

from ...application.durable.interruptible_thread_call import ThreadStopped
from . import Stuck
from .patch_running_loop import TURNS

if TYPE_CHECKING:
    from .deterministic_threads import ThreadScheduler
    from .patch_running_loop import SimulatedLoop

WAIT_S = 10.0  # The real time for which a thread may be idle.
WORK_S = 30.0  # The CPU time for which a thread may compute. Wall time would depend on the load.
YEARS_S = 2 * 366 * 86_400.0  # How long the test may wait for the same thing.
SIGNAL = getattr(signal, "SIGURG", None)  # A signal that programs rarely use.
Line = tuple[str, int, str]  # file, number, function


class StallDetector:
    """Cancels a test that would wait forever."""

    def __init__(
        self, loop: SimulatedLoop, turns: ThreadScheduler, test: asyncio.Task[Any]
    ) -> None:
        self.why = ""
        self._cancels = 0
        self._cancelled_in = -1  # The loop iteration of the latest cancellation.
        self._loop = loop
        self._thread_scheduler = turns
        self._test = test
        self._ended = threading.Event()
        self._cpu_s = self._begun_cpu_s = self._idle_since_s = 0.0
        self._waiters: dict[int, object] = {}
        self._next_check_s = YEARS_S
        self._before: Any = None

    def begin(self) -> None:
        self._loop.clock.on_stuck = self.insist
        self._loop.clock.on_leap.append(self._check_test)
        self._thread_scheduler.on_wait = self._check_function
        is_main = threading.current_thread() is threading.main_thread()
        if SIGNAL is not None and is_main:
            self._before = signal.signal(SIGNAL, _interrupt)
            threading.Thread(target=self._watch, name="quorate-stalls", daemon=True).start()

    def end(self) -> None:
        self._ended.set()
        if self._before is not None and SIGNAL is not None:
            signal.signal(SIGNAL, self._before)

    def stop(self, why: str) -> None:
        """Cancels the test, so that it raises `Stuck` with this reason."""
        if not self.why:
            turning = self._turning() if why == TURNS else ""
            where = _describe(_awaited(self._test))
            self.why = f"{why}{turning}\n  the test waits here: {where}{self._died()}"
            self._cancel()

    def insist(self, why: str) -> None:
        """Acts like `stop`, but also cancels a test that is stuck again during its cleanup."""
        if not self.why:
            self.stop(why)
        elif self._cancelled_in != self._loop.clock.turns:
            self._cancel()

    def _died(self) -> str:
        waiter = self._test._fut_waiter  # type: ignore[attr-defined]
        name = None if waiter is None else self._loop.clock.killed.get(waiter)
        return "" if name is None else f"\n  that task has died with {name}"

    def _turning(self) -> str:
        """Describes the task that keeps the loop busy."""
        for handle in self._loop._ready:
            task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
            if isinstance(task, asyncio.Task) and task is not self._test:
                return f": {_describe(_awaited(task))}"
        return ""

    def _cancel(self) -> None:
        """Cancels the test, unless the signal from `_watch` has already ended the test."""
        if self.why:
            self._cancels += 1
            self._cancelled_in = self._loop.clock.turns
            self._test.cancel()
            # A cancellation is passed on to the task that is awaited, and a dead one never ends.
            for task in [*self._loop.clock.killed]:
                asyncio.Future.cancel(task)

    @contextmanager
    def raising(self, note: Callable[[], str]) -> Iterator[None]:
        """Raises Stuck if this detector ended the block. Adds `note()` to any other exception."""
        try:
            yield
        except (asyncio.CancelledError, ThreadStopped):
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
        timed = {id(each) for _, timer in clock.lived.pending() for each in timer._args or ()}
        waiters = {
            id(task): task._fut_waiter  # type: ignore[attr-defined]
            for task in (self._test, *clock.of_test)
            if not task.done()
        }
        if waiters == self._waiters and not any(id(each) in timed for each in waiters.values()):
            self.insist("the test has waited two years of simulated time for the same thing")
        self._waiters = waiters

    # -- time does not pass ------------------------------------------------------------------------

    def _check_function(self, waited_s: float) -> bool:
        """Checks the thread that the loop waits for. Returns True if that thread is stuck."""
        ident = self._thread_scheduler.running
        cpu_s = _cpu_s(ident)
        if waited_s <= 1.0:
            self._begun_cpu_s = cpu_s
        if waited_s <= 1.0 or cpu_s - self._cpu_s > 0.1:
            self._cpu_s, self._idle_since_s = cpu_s, waited_s
        has_worked = cpu_s - self._begun_cpu_s >= WORK_S
        if waited_s - self._idle_since_s < WAIT_S and not has_worked:
            return False
        where = _describe(_lines(sys._current_frames().get(ident)))
        if not has_worked:
            why = "a synchronous function is blocked, and nothing else can run meanwhile"
            advice = "a function must not wait for a lock that a sleeping function holds"
        else:
            why, advice = (
                "a synchronous function does not return",
                "simulated time stands still while it computes",
            )
        self.stop(f"{why}: {where}\n  {advice}")
        return True

    def _watch(self) -> None:
        """Watches from a separate thread for async code that blocks the event loop."""
        clock, home = self._loop.clock, self._thread_scheduler.main_thread_id
        turns, waited_s, cpu_s = -1, 0.0, 0.0
        while not self._ended.wait(1.0):
            if clock.turns != turns or self._thread_scheduler.is_waiting:
                turns, waited_s, cpu_s = clock.turns, 0.0, _cpu_s(home)
                continue
            waited_s += 1.0
            worked_s = _cpu_s(home) - cpu_s
            if worked_s >= WORK_S or (waited_s >= WAIT_S and worked_s < waited_s / 100):
                where = _describe(_lines(sys._current_frames().get(home)))
                self.why = f"async code blocks the event loop: {where}"
                self._loop.call_soon_threadsafe(self._cancel)
                signal.pthread_kill(home, SIGNAL)  # type: ignore[arg-type]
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


def _lines(frame: FrameType | None) -> Iterator[Line]:
    """Yields the lines of a call stack, innermost first."""
    while frame is not None:
        yield frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name
        frame = frame.f_back


def _awaited(task: asyncio.Task[Any]) -> list[Line]:
    """Returns the chain of coroutines that a task awaits, innermost first."""
    lines: list[Line] = []
    work: Any = task.get_coro()
    while work is not None:
        frame = getattr(work, "cr_frame", None) or getattr(work, "ag_frame", None)
        if frame is not None:
            lines.insert(0, (frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        work = getattr(work, "cr_await", None) or getattr(work, "ag_await", None)
    return lines


def _describe(lines: Iterator[Line] | list[Line]) -> str:
    """Formats the innermost line of the user's code."""
    known = [*lines]
    own = [line for line in known if _is_own(line[0])]
    if not known:
        return "nowhere"
    file, number, function = (own or known)[0]
    return f"{file}:{number} in {function}: {linecache.getline(file, number).strip()}"


PACKAGE = __file__.rpartition("/testing/")[0]


def _is_own(file: str) -> bool:
    libraries = (PACKAGE, "<", asyncio.__file__.rpartition("/asyncio/")[0])
    return not file.startswith(libraries) and "site-packages" not in file
