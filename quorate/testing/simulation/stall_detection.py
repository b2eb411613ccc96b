"""A simulation that does not get on says what it waits for, instead of hanging."""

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

from ...application.durable.thread_call import ThreadStopped
from . import Stuck
from .running_loop import TURNS

if TYPE_CHECKING:
    from .running_loop import SimulatedLoop
    from .stepped_threads import Turns

WAIT_S = 10.0  # of real time, in which a thread does nothing
WORK_S = 30.0  # of a processor, for one that computes: machines may be busy
YEARS_S = 2 * 366 * 86_400.0  # in which the test waits for one and the same thing
SIGNAL = getattr(signal, "SIGURG", None)  # nobody minds it
Line = tuple[str, int, str]  # file, number, function


class Stalls:
    """Ends the task of a test that would wait for ever."""

    def __init__(self, loop: SimulatedLoop, turns: Turns, test: asyncio.Task[Any]) -> None:
        self.why = ""
        self._cancels = 0
        self._cancelled_in = -1  # a turn of the loop
        self._loop = loop
        self._turns = turns
        self._test = test
        self._ended = threading.Event()
        self._cpu_s = self._begun_cpu_s = self._idle_since_s = 0.0
        self._waiters: dict[int, object] = {}
        self._next_look_s = YEARS_S
        self._before: Any = None

    def begin(self) -> None:
        self._loop.clock.on_stuck = self.insist
        self._loop.clock.on_leap.append(self._look_at_test)
        self._turns.on_wait = self._look_at_function
        is_main = threading.current_thread() is threading.main_thread()
        if SIGNAL is not None and is_main:
            self._before = signal.signal(SIGNAL, _interrupt)
            threading.Thread(target=self._watch, name="quorate-stalls", daemon=True).start()

    def end(self) -> None:
        self._ended.set()
        if self._before is not None and SIGNAL is not None:
            signal.signal(SIGNAL, self._before)

    def stop(self, why: str) -> None:
        """The test gets a `Stuck`."""
        if not self.why:
            turning = self._turning() if why == TURNS else ""
            where = _told(_awaited(self._test))
            self.why = f"{why}{turning}\n  the test waits here: {where}{self._died()}"
            self._cancel()

    def insist(self, why: str) -> None:
        """As `stop`, and once more for a test that is stuck again while it cleans up."""
        if not self.why:
            self.stop(why)
        elif self._cancelled_in != self._loop.clock.turns:
            self._cancel()

    def _died(self) -> str:
        waiter = self._test._fut_waiter  # type: ignore[attr-defined]
        name = None if waiter is None else self._loop.clock.killed.get(waiter)
        return "" if name is None else f"\n  that task has died with {name}"

    def _turning(self) -> str:
        """Whose turn it is."""
        for handle in self._loop._ready:
            task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]
            if isinstance(task, asyncio.Task) and task is not self._test:
                return f": {_told(_awaited(task))}"
        return ""

    def _cancel(self) -> None:
        """Not after the signal has ended the test."""
        if self.why:
            self._cancels += 1
            self._cancelled_in = self._loop.clock.turns
            self._test.cancel()
            # A cancellation is passed on to the task that is awaited, and a dead one never ends.
            for task in [*self._loop.clock.killed]:
                asyncio.Future.cancel(task)

    @contextmanager
    def raising(self, note: Callable[[], str]) -> Iterator[None]:
        """Raises Stuck if it is this that has ended the block."""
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

    def _look_at_test(self, ahead_s: float) -> None:
        clock = self._loop.clock
        if clock.leapt_s < self._next_look_s:
            return
        self._next_look_s = clock.leapt_s + YEARS_S
        timed = {id(each) for _, timer in clock.lived.left() for each in timer._args or ()}
        waiters = {
            id(task): task._fut_waiter  # type: ignore[attr-defined]
            for task in (self._test, *clock.of_test)
            if not task.done()
        }
        if waiters == self._waiters and not any(id(each) in timed for each in waiters.values()):
            self.insist("the test has waited two years for one thing while all else went on")
        self._waiters = waiters

    # -- time does not pass ------------------------------------------------------------------------

    def _look_at_function(self, waited_s: float) -> bool:
        """Called while the loop waits for a thread; True if that is in vain."""
        ident = self._turns.running
        cpu_s = _cpu_s(ident)
        if waited_s <= 1.0:
            self._begun_cpu_s = cpu_s
        if waited_s <= 1.0 or cpu_s - self._cpu_s > 0.1:
            self._cpu_s, self._idle_since_s = cpu_s, waited_s
        has_worked = cpu_s - self._begun_cpu_s >= WORK_S
        if waited_s - self._idle_since_s < WAIT_S and not has_worked:
            return False
        where = _told(_lines(sys._current_frames().get(ident)))
        if not has_worked:
            why = "a plain function waits, and nothing else goes on meanwhile"
            cure = "no function may wait for a lock that another one holds while it sleeps"
        else:
            why, cure = "a plain function does not end", "time stands still while it computes"
        self.stop(f"{why}: {where}\n  {cure}")
        return True

    def _watch(self) -> None:
        """In a thread of its own: async code may hold the event loop."""
        clock, home = self._loop.clock, self._turns.home
        turns, waited_s, cpu_s = -1, 0.0, 0.0
        while not self._ended.wait(1.0):
            if clock.turns != turns or self._turns.is_waiting:
                turns, waited_s, cpu_s = clock.turns, 0.0, _cpu_s(home)
                continue
            waited_s += 1.0
            worked_s = _cpu_s(home) - cpu_s
            if worked_s >= WORK_S or (waited_s >= WAIT_S and worked_s < waited_s / 100):
                where = _told(_lines(sys._current_frames().get(home)))
                self.why = f"async code blocks the event loop: {where}"
                self._loop.call_soon_threadsafe(self._cancel)
                signal.pthread_kill(home, SIGNAL)  # type: ignore[arg-type]
                return


def _interrupt(number: int, frame: FrameType | None) -> None:
    raise ThreadStopped


def _cpu_s(ident: int) -> float:
    """Of a thread; of all where systems do not tell."""
    clock_of: Callable[[int], int] | None = getattr(time, "pthread_getcpuclockid", None)
    try:
        return time.process_time() if clock_of is None else time.clock_gettime(clock_of(ident))
    except OSError:  # it has ended
        return 0.0


def _lines(frame: FrameType | None) -> Iterator[Line]:
    """From the innermost on."""
    while frame is not None:
        yield frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name
        frame = frame.f_back


def _awaited(task: asyncio.Task[Any]) -> list[Line]:
    """The chain of what a task awaits, from the innermost on."""
    lines: list[Line] = []
    work: Any = task.get_coro()
    while work is not None:
        frame = getattr(work, "cr_frame", None) or getattr(work, "ag_frame", None)
        if frame is not None:
            lines.insert(0, (frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name))
        work = getattr(work, "cr_await", None) or getattr(work, "ag_await", None)
    return lines


def _told(lines: Iterator[Line] | list[Line]) -> str:
    """The innermost line of the user's own."""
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
