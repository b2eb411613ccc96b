"""An interruptible call of a plain function in a thread.

Python cannot stop a thread, but it can raise an exception in one. The exception is delivered at the
next bytecode instruction, so a long call into C is not interrupted.
"""

import ctypes
import sys
import threading
from collections.abc import Callable
from typing import Any

from ..attempts.forked_child_exit import exit_if_forked

RUNNING: dict[int, ThreadCall] = {}  # The outermost call of each thread, by the id of the thread.


class ThreadStopped(BaseException):
    """Ends a function whose job has to stop. `except Exception` does not catch it.

    Raise it from any task or step once `ctx.cancelled` is true. In a shutdown, the job then returns
    to its queue without using a retry. The worker raises it in a plain function that keeps running.
    """


def is_thread_stopped(error: BaseException | None) -> bool:
    """Returns whether the error is `ThreadStopped`, also if a `TaskGroup` has wrapped it."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_thread_stopped, error.exceptions))
    return isinstance(error, ThreadStopped)


class ThreadCall:
    """Calls `function` once. `interrupt`, from another thread, raises `kind` inside the call."""

    __slots__ = ("_exception_class", "_function", "_lock", "_stopped", "_thread_id")

    def __init__(
        self, function: Callable[[], Any], kind: type[BaseException] = ThreadStopped
    ) -> None:
        self._function = function
        self._exception_class = kind
        self._lock = threading.Lock()
        self._thread_id = 0  # set while the function runs
        self._stopped = False

    def __call__(self) -> Any:
        with self._lock:
            if self._stopped:
                raise self._exception_class
            self._thread_id = threading.get_ident()
        try:
            RUNNING.setdefault(self._thread_id, self)
            return self._function()
        except StopIteration as error:  # A future rejects it, so the job would never end.
            raise RuntimeError("the task raised StopIteration") from error
        finally:
            exit_if_forked(sys.exception())
            self._consume_late_interrupt()

    def _consume_late_interrupt(self) -> None:
        """Consumes a late interrupt, so that it cannot hit the next job of this thread.

        The interrupt is not withdrawn instead. The interpreter may keep checking for a withdrawn
        exception, which makes a later profiler or debugger hang.
        """
        is_done = False
        while not is_done:
            is_sent = False
            try:
                with self._lock:
                    if RUNNING.get(self._thread_id) is self:
                        del RUNNING[self._thread_id]
                    self._thread_id = 0
                is_sent = self._stopped
                while is_sent:
                    _raise_in(threading.get_ident(), self._exception_class)
                is_done = True
            except (
                self._exception_class
            ):  # At most one is pending, because each replaces the previous one.
                is_done = is_sent

    def interrupt(self) -> None:
        """Interrupts the call, or prevents it from starting."""
        with self._lock:
            self._stopped = True
            if self._thread_id:
                _raise_in(self._thread_id, self._exception_class)


def _raise_in(thread_id: int, exception_class: type[BaseException]) -> None:
    raise_async = ctypes.pythonapi.PyThreadState_SetAsyncExc
    raise_async(ctypes.c_ulong(thread_id), ctypes.py_object(exception_class))
