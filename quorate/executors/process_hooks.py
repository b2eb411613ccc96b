"""Makes `subprocess`, `asyncio.subprocess` and `os.system` report to the job's `JobProcesses`.

A thread has no context variables of the job, and may serve several jobs. In a named application,
it works for a job while it runs a call that the job has given to a thread pool, or while the job
joins it. Calls from other code pass through unchanged.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import threading
from asyncio.subprocess import Process
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cache, partial, wraps
from subprocess import Popen
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

from ..application.context import CURRENT, Context
from ..application.durable.interruptible_thread_call import RUNNING, ThreadCall
from ..wire.compatibility import LEFT_PROCESSES
from .command import SHELL
from .job_processes import Child, JobProcesses, is_running

Method = Callable[..., Any]


class Owner(NamedTuple):
    """The job, and its plain function or step, for which a thread works."""

    context: Context
    call: ThreadCall | None


_lock = threading.RLock()  # Several threads of a job may start processes.
_submitter: ContextVar[Owner | None] = ContextVar("quorate_submitter", default=None)
_joiners: dict[int | None, Owner] = {}  # by the id of the joined thread
# The children that no job has started, with their threads. A job may still join those.
_unowned: WeakKeyDictionary[Child, threading.Thread] = WeakKeyDictionary()


def _owner() -> Owner | None:
    thread = threading.get_ident()
    indirect = _submitter.get() or _joiners.get(thread)
    if (get_context := CURRENT.get(None)) is None:
        return indirect
    call = None if asyncio._get_running_loop() else RUNNING.get(thread)
    return Owner(get_context(), call or (indirect.call if indirect else None))


def _owner_of_threads() -> Owner | None:
    owner = _owner()
    return owner if owner and LEFT_PROCESSES.applies_to(owner.context._mode) else None


def _processes() -> JobProcesses | None:
    owner = _owner()
    return None if owner is None else cast("JobProcesses | None", owner.context.processes)


def _record(child: Child, owner: Owner) -> None:
    context = owner.context
    processes = context.processes = context.processes or JobProcesses(context)
    processes.add(child, owner.call)


# -- processes -------------------------------------------------------------------------------------


def _recording(construct: Method) -> Method:
    def construct_and_record(child: Any, /, *args: Any, **options: Any) -> None:
        construct(child, *args, **options)
        if options.get("start_new_session"):
            return
        with _lock:
            if (owner := _owner()) is not None:
                _record(child, owner)
            else:
                _unowned[child] = threading.current_thread()

    return construct_and_record


def _waiting_for(child: Child) -> AbstractContextManager[None]:
    processes = _processes()
    return nullcontext() if processes is None else processes.waiting_for(child)


def _waiting(method: Method) -> Method:
    def wait(child: Child, /, *args: Any, **options: Any) -> Any:
        with _waiting_for(child):
            return method(child, *args, **options)

    async def wait_async(child: Child, /, *args: Any, **options: Any) -> Any:
        with _waiting_for(child):
            return await method(child, *args, **options)

    return wait_async if inspect.iscoroutinefunction(method) else wait


def _killing(method: Method) -> Method:
    def kill(child: Child) -> Any:
        if (processes := _processes()) is not None:
            processes.keep_descendants(child)
        return method(child)

    return kill


def _system(original: Method) -> Method:
    def system(command: Any) -> int:
        if _owner() is None:
            return int(original(command))
        code = Popen([SHELL, "-c", command], close_fds=False, restore_signals=False).wait()
        return code << 8 if code >= 0 else -code  # a wait status

    return system


# -- threads ---------------------------------------------------------------------------------------


def _call_for(owner: Owner, function: Method, /, *args: Any, **options: Any) -> Any:
    token = _submitter.set(owner)
    try:
        return function(*args, **options)
    finally:
        _submitter.reset(token)


def _submitting(method: Method) -> Method:
    def submit(pool: Any, function: Method, /, *args: Any, **options: Any) -> Any:
        interpreters = sys.modules.get("concurrent.futures.interpreter")
        pickles = interpreters and isinstance(pool, interpreters.InterpreterPoolExecutor)
        if not pickles and (owner := _owner_of_threads()) is not None:
            function = partial(_call_for, owner, function)
        return method(pool, function, *args, **options)

    return submit


def _joining(method: Method) -> Method:
    def join(thread: threading.Thread, timeout: float | None = None) -> Any:
        # With a timeout, the job may only be checking on a shared thread.
        owner = _owner_of_threads() if timeout is None else None
        if owner is None:
            return method(thread, timeout)
        try:
            with _lock:
                if thread.is_alive():  # Otherwise another thread may have its id.
                    _joiners[thread.ident] = owner
                for child, starter in [*_unowned.items()]:
                    if starter is thread and is_running(child):
                        _record(child, owner)
            return method(thread, timeout)
        finally:
            if _joiners.get(thread.ident) is owner:
                del _joiners[thread.ident]

    return join


def _after_fork() -> None:
    global _lock
    _lock = threading.RLock()
    _joiners.clear()


def _hook(target: Any, names: str, wrap: Callable[[Method], Method]) -> None:
    for name in names.split():
        original = getattr(target, name, None)
        if inspect.isroutine(original):  # A test may have replaced it with a mock.
            setattr(target, name, wraps(original)(wrap(original)))


@cache
def track_processes() -> None:
    """Starts to record the processes of jobs."""
    if os.name != "posix":
        return
    os.register_at_fork(after_in_child=_after_fork)
    for kind in filter(inspect.isclass, (Popen, Process)):  # uvloop does not use `Popen`.
        _hook(kind, "__init__", _recording)
        _hook(kind, "wait communicate", _waiting)
        _hook(kind, "kill terminate", _killing)
    if inspect.isbuiltin(os.system):
        _hook(os, "system", _system)
    _hook(ThreadPoolExecutor, "submit", _submitting)
    _hook(threading.Thread, "join", _joining)
