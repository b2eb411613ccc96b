"""Tracks the processes that a task's function starts, so that its attempt ends only with them.

Functions share the worker's process group, so no signal reaches just the processes of one job.
Instead, `subprocess`, `asyncio.subprocess` and `os.system` record each process in the context of
the job that starts it. A process with a session of its own is not the job's, as for a command.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import threading
from asyncio.subprocess import Process
from collections.abc import Callable
from contextlib import suppress
from functools import cache, wraps
from subprocess import Popen
from typing import Any

from ..application.context import CURRENT, Context
from ..application.durable.interruptible_thread_call import RUNNING, ThreadCall
from ..clients.strict_mode import warn_once
from ..wire.compatibility import LEFT_PROCESSES
from .command import POLL_SECONDS, SHELL, TERM_SECONDS, WAIT_POLL_SECONDS, live_processes

NOTICE_SECONDS = 1.0  # After so long, the job's log says why the job has not ended.
OPT_OUT = "Start a process that should outlive its job with start_new_session=True"

_lock = threading.Lock()  # Several threads of a job may start processes.


class JobProcesses:
    """The processes that one attempt has started, and their descendants."""

    def __init__(self, context: Context) -> None:
        self._context = context
        # Each child, with the call of the plain function or step that has started it.
        self._children: dict[Popen[Any] | Process, ThreadCall | None] = {}
        # The start times of the processes that were told to end, by id. Once its parent has ended,
        # a descendant cannot be found otherwise.
        self._signalled: dict[int, int] = {}
        self._ending: asyncio.Task[None] | None = None

    def add(self, child: Popen[Any] | Process) -> None:
        """Records a child that the calling thread has started, and forgets those that have
        ended."""
        running = {each: call for each, call in self._children.items() if _is_running(each)}
        call = None if asyncio._get_running_loop() else RUNNING.get(threading.get_ident())
        self._children = {**running, child: call}

    def _running(self) -> set[int]:
        return {child.pid for child in self._children if _is_running(child)}

    def _interrupt_starters(self) -> None:
        """Otherwise a step could take the death of its process for a result, and be saved."""
        for child, call in self._children.items():
            if call is not None and not call._stopped and _is_running(child):
                call.interrupt()

    def _signal(self, number: int) -> bool:
        """Signals the processes and their descendants. Returns whether any is left."""
        pids = self._running()
        if not pids and not self._signalled:
            return False
        table = live_processes()
        pids |= {each.pid for each in table if self._signalled.get(each.pid) == each.started}
        while more := {each.pid for each in table if each.parent in pids} - pids:
            pids |= more
        self._signalled = {each.pid: each.started for each in table if each.pid in pids}
        for pid in sorted(pids):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)
        return bool(pids)

    def kill(self) -> None:
        """Kills the processes at once, because the worker gives up on the attempt."""
        self._interrupt_starters()
        self._signal(signal.SIGKILL)

    def stop(self) -> asyncio.Task[None]:
        """Starts to end the processes with SIGTERM, and with SIGKILL after TERM_SECONDS."""
        if self._ending is None or self._ending.done():
            self._ending = asyncio.get_running_loop().create_task(self._end())
        return self._ending

    async def _end(self) -> None:
        loop = asyncio.get_running_loop()
        kill_at = loop.time() + TERM_SECONDS
        self._interrupt_starters()
        is_left = self._signal(signal.SIGTERM)
        while is_left:
            await asyncio.sleep(POLL_SECONDS if loop.time() < kill_at else WAIT_POLL_SECONDS)
            is_left = self._signal(0 if loop.time() < kill_at else signal.SIGKILL)

    async def finish(self, error: BaseException | None) -> BaseException | None:
        """Waits for the processes or ends them, after the function has returned or has raised
        `error`. Returns the attempt's error."""
        context = self._context
        if not self._running() and not self._signalled:
            return error
        if LEFT_PROCESSES.applies_to(context._mode):
            if error is None and await self._wait():
                return None
        elif context.stop_reason in (None, "waiting"):
            warn_once(
                f"job {context.job_id} ({context.name}) has left a process running, which may "
                "overlap with a retry. With Scheduler(name=...), a job waits for its processes, "
                f"and ends them if it fails. {OPT_OUT}",
                once_per=(LEFT_PROCESSES, context.name),
            )
            return error
        ending = self.stop()
        while not ending.done():
            with suppress(asyncio.CancelledError):  # No retry may start beside these processes.
                await asyncio.wait((ending,))
        return error or asyncio.CancelledError("its processes were still running")

    async def _wait(self) -> bool:
        """Waits until the processes have ended. Returns False if the job is stopped first."""
        loop, context = asyncio.get_running_loop(), self._context
        notice_at: float | None = loop.time() + NOTICE_SECONDS
        with suppress(asyncio.CancelledError):
            while (pids := self._running()) and not context.cancelled:
                if notice_at is not None and loop.time() >= notice_at:
                    notice_at = None
                    context.log(f"The job waits for the processes {sorted(pids)}. {OPT_OUT}.")
                await asyncio.sleep(POLL_SECONDS if notice_at else WAIT_POLL_SECONDS)
        return not self._running() and not self._signalled


def _is_running(child: Popen[Any] | Process) -> bool:
    """Returns whether the child runs in this process's session. It does not reap the child."""
    if child.returncode is not None:
        return False
    try:
        if hasattr(os, "waitid"):
            options = os.WEXITED | os.WNOHANG | os.WNOWAIT
            has_ended = os.waitid(os.P_PID, child.pid, options) is not None
        else:  # macOS before Python 3.13
            has_ended = isinstance(child, Popen) and child.poll() is not None
        return not has_ended and os.getsid(child.pid) == os.getsid(0)
    except OSError:
        return False


def _recording(construct: Callable[..., None]) -> Callable[..., None]:
    @wraps(construct)
    def construct_and_record(child: Any, *args: Any, **options: Any) -> None:
        construct(child, *args, **options)
        if (get_context := CURRENT.get(None)) is None or options.get("start_new_session"):
            return
        context = get_context()
        with _lock:
            processes = context.processes = context.processes or JobProcesses(context)
            processes.add(child)

    return construct_and_record


def _replace_lock() -> None:
    global _lock
    _lock = threading.Lock()


@cache
def track_processes() -> None:
    """Starts to record the processes of jobs. Calls from other code pass through unchanged."""
    if os.name != "posix":
        return
    os.register_at_fork(after_in_child=_replace_lock)
    for kind in (Popen, Process):  # uvloop starts processes without `Popen`.
        if inspect.isclass(kind):  # A test may have replaced it with a mock.
            kind.__init__ = _recording(kind.__init__)  # type: ignore[method-assign]
    original_system = os.system
    if not inspect.isbuiltin(original_system):
        return

    @wraps(original_system)
    def system(command: Any) -> int:
        if CURRENT.get(None) is None:
            return int(original_system(command))
        code = Popen([SHELL, "-c", command], close_fds=False, restore_signals=False).wait()
        return code << 8 if code >= 0 else -code  # a wait status

    os.system = system
