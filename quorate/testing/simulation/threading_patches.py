"""Patches threading, so that threads which user code starts in a simulation take turns with the
event loop and wait in virtual time."""

import concurrent.futures
import contextvars
import selectors
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor as Pool
from contextlib import ExitStack, suppress
from functools import partial
from threading import Condition, Thread
from types import MethodType
from typing import Any
from weakref import WeakKeyDictionary

from ...application.durable import interruptible_thread_call as calls
from ...application.durable.interruptible_thread_call import ThreadStopped
from ...utils.minimal_thread_pool import JobThread
from .deterministic_threads import TurnLock
from .monkeypatching import patch_attribute
from .process_task_tracking import PROCESS, SEES_SKIPPED_TIME, SimulatedProcess, call_in_process
lazy from .deterministic_threads import ThreadScheduler

BLOCKED_S = 10.0  # The real time for which the event loop may block on a thread.
Call = tuple[concurrent.futures.Future[Any], Callable[[], Any], SimulatedProcess | None]


def patch_threading(stack: ExitStack, turns: ThreadScheduler) -> None:
    """Patches threads, conditions, thread pools and selectors until `stack` closes."""
    exit_events: WeakKeyDictionary[Thread, threading.Event] = WeakKeyDictionary()
    patch_attribute(stack, Condition, "wait", _stepped_wait(turns, Condition.wait))
    patch_attribute(stack, Thread, "start", _stepped_start(turns, Thread.start, exit_events))
    patch_attribute(stack, Thread, "join", _stepped_join(turns, Thread.join, exit_events))
    pools: WeakKeyDictionary[Pool, PoolCallRunner] = WeakKeyDictionary()
    patch_attribute(stack, Pool, "submit", _stepped_submit(turns, Pool.submit, pools))
    patch_attribute(stack, Pool, "shutdown", _stepped_shutdown(turns, Pool.shutdown, pools))
    selector_class = selectors.DefaultSelector
    patch_attribute(stack, selector_class, "select", _stepped_select(turns, selector_class.select))
    patch_attribute(stack, calls, "_raise_in", _stepped_raise(turns, calls._raise_in))


def _stepped_raise(scheduler: ThreadScheduler, real: Callable[..., None]) -> Callable[..., None]:
    """Lets a resting thread raise its interrupt itself. While the interpreter has an exception
    pending, traced threads may make no progress, so coverage or a debugger would hang the loop."""

    def raise_in(thread_id: int, exception_class: type[BaseException]) -> None:
        if thread_id == threading.get_ident() or thread_id not in scheduler.interrupts:
            real(thread_id, exception_class)
        else:
            scheduler.interrupts[thread_id] = exception_class

    return raise_in


def _stepped_wait(scheduler: ThreadScheduler, real: Callable[..., bool]) -> Callable[..., bool]:
    """Wraps `Condition.wait`, so that simulated threads wait in virtual time. Event, Queue,
    Semaphore and Future are all built on that method."""

    def wait(self: Any, timeout: float | None = None) -> bool:
        if not scheduler.is_simulated_thread():
            return real(self, timeout)
        if not scheduler.is_stepped():
            if real(self, BLOCKED_S if timeout is None else min(timeout, BLOCKED_S)):
                return True
            if timeout is None:
                raise RuntimeError(
                    "async code is blocking on a thread, which cannot run meanwhile in a "
                    "simulation: await asyncio.to_thread(...) instead"
                )
            return False
        if not self._is_owned():
            raise RuntimeError("cannot wait on un-acquired lock")
        if timeout is not None and timeout <= 0:
            return False
        baton = TurnLock(scheduler)
        self._waiters.append(baton)
        lock_state = self._release_save()
        try:
            timer = None
            if timeout is not None:
                timer = scheduler.loop.call_later(timeout, baton.pass_on)
            scheduler.rest(baton)
            if timer is not None:
                timer.cancel()
        finally:
            self._acquire_restore(lock_state)
            is_notified = baton not in self._waiters
            if not is_notified:
                self._waiters.remove(baton)
        return is_notified

    return wait


def _stepped_start(
    scheduler: ThreadScheduler,
    real: Callable[..., None],
    exit_events: WeakKeyDictionary[Thread, threading.Event],
) -> Callable[..., None]:
    def start(self: Thread) -> None:
        if not scheduler.is_simulated_thread() or not _joins_simulation(self):
            _start_in_real_time(scheduler, partial(real, self))
            return
        run, baton, exited = self.run, scheduler.new_thread(), threading.Event()
        variables = contextvars.Context()
        variables.run(PROCESS.set, PROCESS.get())
        variables.run(SEES_SKIPPED_TIME.set, SEES_SKIPPED_TIME.get())

        def run_scheduled(_: Thread) -> None:
            try:
                if scheduler.begin_with(baton):
                    with suppress(ThreadStopped):
                        variables.run(run)
            finally:
                exited.set()
                scheduler.end()

        # This must be a bound method, because tracers such as Sentry wrap its function.
        self.run = MethodType(run_scheduled, self)  # type: ignore[method-assign]
        _start_in_real_time(scheduler, partial(real, self))
        exit_events[self] = exited
        if scheduler.is_stepped():
            baton.release()
        else:
            baton.pass_on()

    return start


def _start_in_real_time(scheduler: ThreadScheduler, begin: Callable[[], None]) -> None:
    """Calls `begin` to start a thread, and lets the caller wait for that start in real time. This
    cannot deadlock, because a new thread signals that it has started before it waits for its
    turn."""
    ident = threading.get_ident()
    is_stepped = ident in scheduler.threads
    scheduler.threads.pop(ident, None)
    try:
        begin()
    finally:
        if is_stepped:
            scheduler.threads[ident] = None


def _joins_simulation(thread: Thread) -> bool:
    """Returns whether a new thread should take turns with the event loop. The threads of nodes and
    workers, and the daemon threads of libraries, do not."""
    if isinstance(thread, PoolThread):
        return True
    code = getattr(getattr(thread, "_target", None) or type(thread).run, "__code__", None)
    is_library_thread = thread.daemon and "site-packages" in getattr(code, "co_filename", "")
    return SEES_SKIPPED_TIME.get() and not isinstance(thread, JobThread) and not is_library_thread


def _stepped_join(
    scheduler: ThreadScheduler,
    real: Callable[..., None],
    exit_events: WeakKeyDictionary[Thread, threading.Event],
) -> Callable[..., None]:
    def join(self: Thread, timeout: float | None = None) -> None:
        exited = exit_events.get(self)
        if exited is None or not scheduler.is_simulated_thread() or exited.wait(timeout):
            real(self, timeout)

    return join


class PoolThread(Thread):
    """A thread of a ThreadPoolExecutor. Processes may share the pool, so none of them owns it."""


class PoolCallRunner:
    """Runs the calls of one ThreadPoolExecutor in simulated threads."""

    def __init__(self, pool: Any) -> None:
        self._initialize = pool._create_worker_context().initialize
        self._free_threads = pool._max_workers
        self._waiting: deque[Call] = deque()
        self.pending: set[concurrent.futures.Future[Any]] = set()

    def add(self, call: Callable[[], Any]) -> concurrent.futures.Future[Any]:
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        self.pending.add(future)
        future.add_done_callback(self.pending.discard)
        self._waiting.append((future, call, PROCESS.get()))
        if self._free_threads:
            self._free_threads -= 1
            # The thread must start even if the caller is killed first.
            call_in_process(None, PoolThread(target=self._work, daemon=True).start)
        return future

    def _work(self) -> None:
        try:
            self._initialize()
            while self._waiting:
                future, call, process = self._waiting.popleft()
                if process is not None and process.is_dead:
                    future.cancel()
                if future.set_running_or_notify_cancel():
                    _run_call(future, call, process)
        finally:
            self._free_threads += 1


def _run_call(
    future: concurrent.futures.Future[Any],
    call: Callable[[], Any],
    process: SimulatedProcess | None,
) -> None:
    try:
        value = call_in_process(process, call)
    except ThreadStopped:
        if process is None or not process.is_dead:
            raise
        # The thread keeps serving other processes, and a shutdown must not wait for this call.
        call_in_process(process, partial(future.set_exception, concurrent.futures.CancelledError()))
    except BaseException as error:  # The future passes the exception on.
        future.set_exception(error)
    else:
        future.set_result(value)


def _stepped_submit(
    scheduler: ThreadScheduler,
    real: Callable[..., Any],
    pools: WeakKeyDictionary[Pool, PoolCallRunner],
) -> Callable[..., Any]:
    def submit(self: Pool, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not scheduler.is_simulated_thread():
            return real(self, fn, *args, **kwargs)
        if self._shutdown:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if self not in pools:
            pools[self] = PoolCallRunner(self)
        return pools[self].add(partial(fn, *args, **kwargs))

    return submit


def _stepped_shutdown(
    scheduler: ThreadScheduler,
    real: Callable[..., None],
    pools: WeakKeyDictionary[Pool, PoolCallRunner],
) -> Callable[..., None]:
    def shutdown(self: Pool, wait: bool = True, *, cancel_futures: bool = False) -> None:
        pending = (
            [*pools[self].pending] if self in pools and scheduler.is_simulated_thread() else []
        )
        if cancel_futures:
            for future in pending:
                future.cancel()
        if wait:
            concurrent.futures.wait(pending)
        real(self, wait, cancel_futures=cancel_futures)

    return shutdown


def _stepped_select(scheduler: ThreadScheduler, real: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps `select`, so that `asyncio.run` inside a synchronous function waits in virtual time."""

    def select(self: Any, timeout: float | None = None) -> Any:
        if timeout is None or timeout <= 0 or not scheduler.is_stepped():
            return real(self, timeout)
        if not (ready := real(self, 0)):
            scheduler.pause(timeout)
            ready = real(self, 0)
        return ready

    return select
