"""Finds and controls the asyncio timers around a durable call, so that a replay repeats their
outcome. It covers `asyncio.timeout`, `wait_for` and `wait(timeout=...)`.

A resumed function passes in milliseconds through code that once took hours, so its timers must not
follow the clock. They are paused while saved results are replayed, and a timer that had expired is
fired at the recorded point. asyncio has no interface for any of this, so the timers are read from
the suspended coroutines of the task and of the tasks that await it.

A timer that is not recognised here, such as `asyncio.sleep` in a race, runs again in real time.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import Context as Variables
from functools import cached_property, partial
from itertools import takewhile
from types import FrameType, MethodType
from typing import Any
from weakref import WeakSet, ref

from .idle_detection import HERE, WAIT, coroutine_chain, variables_of

Task = asyncio.Task[Any]

WAIT_FOR = asyncio.wait_for.__code__  # It has a timer of its own before Python 3.12.
HOLD_ITERATIONS = 12
PASSED_ON_BY = ("outer", "waiter")  # Variables of the callbacks of `gather`, `shield` and `wait`.


def may_be_awaited(task: Task) -> bool:
    """Checks cheaply whether another task may be awaiting this task. False means that none is."""
    return bool(getattr(task, "_callbacks", None))


def with_awaiters(task: Task) -> list[Task]:
    """Returns this task and all tasks that wait for it, directly or not, the nearest first."""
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


class AsyncioTimeout:
    """The interface for pausing and firing an asyncio timeout in the code of a durable function."""

    key: object  # The asyncio object that identifies it.

    def has_expired(self) -> bool:
        raise NotImplementedError

    def fire(self) -> None:
        raise NotImplementedError

    def pause(self) -> float | None:
        """Returns the seconds that were left, or None if the timer was not running."""
        raise NotImplementedError

    def resume(self, seconds: float) -> None:
        raise NotImplementedError


class _Timeout(AsyncioTimeout):
    def __init__(self, timeout: asyncio.Timeout) -> None:
        self.key = timeout
        self._timeout: Any = timeout

    @property
    def _is_entered(self) -> bool:
        return bool(self._timeout._state.name == "ENTERED")

    def has_expired(self) -> bool:
        return bool(self._timeout.expired())

    def fire(self) -> None:
        if self._is_entered:
            # `reschedule` would let `pause` take the expiry back during the next turn of the loop.
            self.pause()
            self._timeout._on_timeout()

    def pause(self) -> float | None:
        """Pauses the timer. `when()` keeps its value, because the function may read it."""
        handle = self._timeout._timeout_handler
        if handle is None or handle.cancelled() or not self._is_entered:
            return None
        handle.cancel()
        return float(self._timeout.when() - asyncio.get_running_loop().time())

    def resume(self, seconds: float) -> None:
        handle = self._timeout._timeout_handler
        if self._is_entered and handle is not None and handle.cancelled():  # Not rescheduled since.
            self._timeout.reschedule(asyncio.get_running_loop().time() + seconds)


class _WaitTimer(AsyncioTimeout):
    """The timer of `asyncio.wait` or `wait_for`, which ends a future that the task awaits."""

    def __init__(self, waiter: asyncio.Future[None], handle: Any, awaited: Any) -> None:
        """Wraps an asyncio waiter and its timer. `awaited` is the future of a `wait_for`, and None
        for a `wait`."""
        self.key = self._waiter = waiter
        self._awaited = awaited
        self._handle = handle

    def has_expired(self) -> bool:
        """Returns whether the timer has expired. This is always False for a `wait`, whose expiry
        only `watch` can distinguish from its normal end."""
        waiter, awaited = self._waiter, self._awaited
        if awaited is None or not waiter.done() or waiter.cancelled():
            return False
        return bool(awaited.cancelled() or not awaited.done())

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


class AsyncioTimeouts:
    """Finds, pauses and fires the asyncio timeouts around the durable calls of one attempt."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], _WaitTimer] = {}
        self._paused: list[tuple[AsyncioTimeout, float]] = []

    @cached_property
    def recorded(self) -> WeakSet[Any]:
        """The keys of the timers whose expiry is already recorded for replays."""
        return WeakSet()

    @property
    def are_hidden(self) -> bool:
        """Whether the function may be under a timeout that idle detection cannot see, because this
        class may have paused or replaced its asyncio timer."""
        return bool(self._waiters or self._paused)

    def around(self, task: Task) -> list[AsyncioTimeout]:
        """Returns the timers around the call that a suspended task awaits, the innermost first."""
        return self.of_tasks(with_awaiters(task))

    def of_tasks(self, tasks: Iterable[Task]) -> list[AsyncioTimeout]:
        timers: list[AsyncioTimeout] = []
        for task in tasks:
            coroutines = takewhile(_is_outside_call, coroutine_chain(task))
            timers += reversed(
                [timer for coroutine in coroutines for timer in self._timers_of(coroutine)]
            )
        return timers

    def _timers_of(self, coroutine: Any) -> Iterator[AsyncioTimeout]:
        code = getattr(coroutine, "cr_code", None)
        if code is WAIT or (code is WAIT_FOR and "timeout_handle" in code.co_varnames):
            variables = coroutine.cr_frame.f_locals
            waiter, handle = variables.get("waiter"), variables.get("timeout_handle")
            if waiter is not None and handle is not None:
                if waiter not in self._waiters:
                    self._waiters[waiter] = _WaitTimer(waiter, handle, variables.get("fut"))
                    waiter.add_done_callback(self._waiters.pop, context=Variables())
                yield self._waiters[waiter]
            return
        for value in variables_of(coroutine):
            if isinstance(value, MethodType) and isinstance(value.__self__, asyncio.Timeout):
                yield _Timeout(value.__self__)

    def claim(self, timers: Sequence[AsyncioTimeout]) -> list[int]:
        """Returns the positions of the expired timers that are not recorded yet, and marks them as
        recorded."""
        positions = [
            position
            for position, timer in enumerate(timers)
            if timer.has_expired() and timer.key not in self.recorded
        ]
        self.recorded.update(timers[position].key for position in positions)
        return positions

    def fire(self, timer: AsyncioTimeout) -> None:
        """Makes a timer expire now, to replay a timeout that an earlier attempt recorded."""
        self.recorded.add(timer.key)
        timer.fire()

    def pause(self, task: Task) -> None:
        """Stops the timers around this task until `resume`."""
        for timer in () if task.done() else self.around(task):
            if (seconds := timer.pause()) is not None:
                self._paused.append((timer, seconds))

    def resume(self) -> None:
        paused, self._paused = self._paused, []
        for timer, seconds in paused:
            timer.resume(max(seconds, 0.0))


def pause_briefly(timers: Sequence[AsyncioTimeout], then: Callable[[], None]) -> None:
    """Pauses these timers for a few event loop iterations, and then calls `then`. Meanwhile the
    result of an ended call reaches the tasks that await it. An expiry in that time could not be
    recorded, because no durable call is open."""
    loop = asyncio.get_running_loop()
    paused = [
        (each, loop.time() + remaining_s)
        for each in timers
        if (remaining_s := each.pause()) is not None
    ]

    def count_down(iterations: int) -> None:
        if iterations:
            loop.call_soon(count_down, iterations - 1, context=Variables())
            return
        for timer, due in paused:
            timer.resume(max(due - loop.time(), 0.0))
        then()

    count_down(HOLD_ITERATIONS)


def _is_outside_call(coroutine: Any) -> bool:
    """Returns whether the coroutine is outside the durable call. Timers inside it belong to the
    step or to Quorate."""
    code = getattr(coroutine, "cr_code", None)
    return coroutine is not None and (code is None or not code.co_filename.startswith(HERE))


def is_watched(task: Task) -> bool:
    return isinstance(task.remove_done_callback, partial)


def watch(task: Task, on_wait: Callable[[Task], None], timed_out: Callable[[object], None]) -> None:
    """Calls `on_wait` when somebody begins to wait for this task, and `timed_out` with the key of
    the timer when an `asyncio.wait` for it times out. Nothing is cancelled then, so the only sign
    is that the wait removes its callback from the task, before the waiting code goes on."""
    try:
        task.remove_done_callback = partial(_remove_done_callback, ref(task), timed_out)  # type: ignore
        task.add_done_callback = partial(_add_done_callback, ref(task), on_wait)  # type: ignore
    except AttributeError:  # A custom kind of task takes no attributes.
        return


def _add_done_callback(
    task_ref: ref[Task], on_wait: Callable[[Task], None], /, *args: Any, **kwargs: Any
) -> None:
    task = task_ref()
    assert task is not None
    type(task).add_done_callback(task, *args, **kwargs)
    if not task.done():
        on_wait(task)


def _remove_done_callback(
    task_ref: ref[Task], on_timeout: Callable[[object], None], callback: Any, /
) -> int:
    task, caller = task_ref(), sys._getframe(1)
    assert task is not None
    if caller.f_code is WAIT and not task.done() and _has_timed_out(caller):
        on_timeout(caller.f_locals["waiter"])
    return type(task).remove_done_callback(task, callback)


def _has_timed_out(wait_frame: FrameType) -> bool:
    trace, variables = getattr(sys.exception(), "__traceback__", None), wait_frame.f_locals
    if trace is not None and trace.tb_frame is wait_frame:  # It was cancelled in the same turn.
        return False
    waiter = variables["waiter"]
    if variables["timeout"] is None or not waiter.done() or waiter.cancelled():
        return False
    done = (future for future in variables["fs"] if future.done())
    if variables["return_when"] == asyncio.FIRST_COMPLETED:
        return not any(done)
    if variables["return_when"] == asyncio.FIRST_EXCEPTION:
        return not any(getattr(future, "_exception", None) is not None for future in done)
    return True
