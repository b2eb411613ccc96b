"""The asyncio timers around a durable call: `asyncio.timeout`, `wait_for` and `wait(timeout=...)`.

A resumed function passes in milliseconds through code that once took hours, so its timers must not
follow the clock. They are paused while saved results are replayed, and a timer that had expired is
fired at the recorded point. asyncio has no interface for any of this, so the timers are read from
the suspended coroutines of the task and of the tasks that await it.

A timer that is not recognised here, such as `asyncio.sleep` in a race, runs again in real time.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context as Variables
from functools import partial
from types import MethodType
from typing import Any
from weakref import WeakSet, ref

from .idle import WAIT, steps_of, variables_of

Task = asyncio.Task[Any]

WAIT_FOR = asyncio.wait_for.__code__  # It has a timer of its own before Python 3.12.
PASSED_ON_BY = ("outer", "waiter")  # Variables of the callbacks of `gather`, `shield` and `wait`.


def with_awaiters(task: Task) -> list[Task]:
    """This task and all tasks that wait for it, directly or not, the nearest first."""
    futures: list[asyncio.Future[Any]] = [task]
    seen = {id(task)}
    for future in futures:
        for callback, _ in getattr(future, "_callbacks", None) or ():
            for woken in _woken_by(callback):
                if isinstance(woken, asyncio.Future) and id(woken) not in seen:
                    seen.add(id(woken))
                    futures.append(woken)
    return [future for future in futures if isinstance(future, asyncio.Task)]


def _woken_by(callback: Any) -> Iterator[object]:
    owner = getattr(callback, "__self__", None)
    if owner is not None:
        yield getattr(owner, "_parent_task", None) if type(owner) is asyncio.TaskGroup else owner
    elif isinstance(callback, partial):
        yield from callback.args
    elif getattr(callback, "__module__", None) == "asyncio.tasks":
        cells = zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True)
        yield from (cell.cell_contents for name, cell in cells if name in PASSED_ON_BY)


class Timer:
    """One timer of the function's own code."""

    cancels = True  # False for `asyncio.wait`, which leaves its tasks running.

    def has_expired(self) -> bool:
        raise NotImplementedError

    def fire(self) -> None:
        raise NotImplementedError

    def pause(self) -> float | None:
        """Returns the seconds that were left, or None if the timer was not running."""
        raise NotImplementedError

    def resume(self, seconds: float) -> None:
        raise NotImplementedError


class _Timeout(Timer):
    def __init__(self, timeout: asyncio.Timeout) -> None:
        self._timeout = timeout

    @property
    def _is_entered(self) -> bool:
        return bool(self._timeout._state.name == "ENTERED")  # type: ignore[attr-defined]

    def has_expired(self) -> bool:
        return self._timeout.expired()

    def fire(self) -> None:
        if self._is_entered:
            # `reschedule` would let `pause` take the expiry back during the next turn of the loop.
            self._timeout.reschedule(None)
            self._timeout._on_timeout()  # type: ignore[attr-defined]

    def pause(self) -> float | None:
        when = self._timeout.when()
        if when is None or not self._is_entered:
            return None
        self._timeout.reschedule(None)
        return when - asyncio.get_running_loop().time()

    def resume(self, seconds: float) -> None:
        if self._is_entered and self._timeout.when() is None:
            self._timeout.reschedule(asyncio.get_running_loop().time() + seconds)


class _Waiter(Timer):
    """The timer of `asyncio.wait` or `wait_for`, which ends a future that the task awaits."""

    def __init__(self, waiter: asyncio.Future[None], handle: Any, *, cancels: bool) -> None:
        self.cancels = cancels
        self._waiter = waiter
        self._handle = handle

    def has_expired(self) -> bool:
        return self._waiter.done() and not self._waiter.cancelled()

    def fire(self) -> None:
        if not self._waiter.done():
            self._waiter.set_result(None)

    def pause(self) -> float | None:
        if self._waiter.done() or self._handle.cancelled():
            return None
        when: float = self._handle.when() if hasattr(self._handle, "when") else 0.0
        self._handle.cancel()
        return when - asyncio.get_running_loop().time()

    def resume(self, seconds: float) -> None:
        if not self._waiter.done():
            handle = self._handle = asyncio.get_running_loop().call_later(seconds, self.fire)
            self._waiter.add_done_callback(lambda _: handle.cancel(), context=Variables())


class Timers:
    """The timers of one attempt."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], _Waiter] = {}
        self._paused: list[tuple[Timer, float]] = []
        self.recorded: WeakSet[Any] = WeakSet()  # The waits whose timeout is a decision already.

    @property
    def are_hidden(self) -> bool:
        """Whether a timer runs that `idle.state_of` cannot see, because it was paused once."""
        return bool(self._waiters or self._paused)

    def around(self, task: Task, *, cancels: bool | None = None) -> list[Timer]:
        """The timers around what a suspended task awaits, the innermost first."""
        return self._of_tasks(with_awaiters(task), cancels)

    def waits_between(self, inner: Task, outer: Task) -> int:
        """How many `asyncio.wait` with a timeout lie between a task and one that awaits it."""
        beyond = with_awaiters(outer)[1:]
        return len(self._of_tasks([t for t in with_awaiters(inner) if t not in beyond], False))

    def _of_tasks(self, tasks: list[Task], cancels: bool | None) -> list[Timer]:
        found: list[Timer] = []
        for each in tasks:
            steps = [step for step in steps_of(each) if step is not None]
            found += reversed([timer for step in steps for timer in self._timers_of(step)])
        return [timer for timer in found if cancels in (None, timer.cancels)]

    def _timers_of(self, step: Any) -> Iterator[Timer]:
        code = getattr(step, "cr_code", None)
        if code is WAIT or (code is WAIT_FOR and "timeout_handle" in code.co_varnames):
            variables = step.cr_frame.f_locals
            waiter, handle = variables.get("waiter"), variables.get("timeout_handle")
            if waiter is not None and handle is not None:
                yield self._waiters.get(waiter) or _Waiter(waiter, handle, cancels=code is not WAIT)
            return
        for held in variables_of(step):
            if isinstance(held, MethodType) and isinstance(held.__self__, asyncio.Timeout):
                yield _Timeout(held.__self__)

    def expired(self, task: Task) -> int | None:
        """The position among the cancelling timers of the one that has cut this task off."""
        timers = enumerate(self.around(task, cancels=True))
        return max((place for place, timer in timers if timer.has_expired()), default=None)

    def fire(self, timer: Timer) -> None:
        """Repeats an expiry that is recorded already."""
        if isinstance(timer, _Waiter):
            self.recorded.add(timer._waiter)
        timer.fire()

    def pause(self, task: Task) -> None:
        """Stops the timers around this task until `resume`."""
        for timer in () if task.done() else self.around(task):
            if (seconds := timer.pause()) is None:
                continue
            self._paused.append((timer, seconds))
            if isinstance(timer, _Waiter) and timer._waiter not in self._waiters:
                self._waiters[timer._waiter] = timer
                timer._waiter.add_done_callback(self._waiters.pop, context=Variables())

    def resume(self) -> None:
        paused, self._paused = self._paused, []
        for timer, seconds in paused:
            timer.resume(max(seconds, 0.0))


def is_watched(task: Task) -> bool:
    return isinstance(task.remove_done_callback, partial)


def watch(task: Task, timed_out: Callable[[Task, object], None]) -> None:
    """Calls `timed_out` with the task and the identity of the wait whenever an `asyncio.wait` for
    this task times out. Nothing is cancelled then, so the only sign is that the wait removes its
    callback from the task. That happens before the waiting code goes on."""
    with suppress(AttributeError):  # A custom kind of task takes no attributes.
        task.remove_done_callback = partial(_remove, ref(task), timed_out)  # type: ignore


def _remove(watched: ref[Task], timed_out: Callable[[Task, object], None], callback: Any, /) -> int:
    task, caller = watched(), sys._getframe(1)
    assert task is not None
    if caller.f_code is WAIT and not task.done() and _has_timed_out(caller.f_locals):
        timed_out(task, caller.f_locals["waiter"])
    return type(task).remove_done_callback(task, callback)


def _has_timed_out(variables: dict[str, Any]) -> bool:
    waiter = variables["waiter"]
    if variables["timeout"] is None or not waiter.done() or waiter.cancelled():
        return False
    done = (future for future in variables["fs"] if future.done())
    if variables["return_when"] == asyncio.FIRST_COMPLETED:
        return not any(done)
    if variables["return_when"] == asyncio.FIRST_EXCEPTION:
        return not any(getattr(future, "_exception", None) is not None for future in done)
    return True
