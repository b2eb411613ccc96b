"""One call of a plain function in a thread, which can be told to end.

Python cannot stop a thread, but it can raise an exception in one. The function meets it at its next
step in Python, so a call into C that takes an hour ends after that hour.
"""

from __future__ import annotations

import ctypes
import sys
import threading
from collections.abc import Callable
from typing import Any

from ..attempts.forks import end_child


class ThreadStopped(BaseException):
    """Raised in a plain function whose job has to end. No `except Exception` swallows it."""


class ThreadCall:
    """Calls `function` once, in whichever thread; `interrupt` from another one raises `kind`."""

    __slots__ = ("_function", "_kind", "_lock", "_stopped", "_thread_id")

    def __init__(
        self, function: Callable[[], Any], kind: type[BaseException] = ThreadStopped
    ) -> None:
        self._function = function
        self._kind = kind
        self._lock = threading.Lock()
        self._thread_id = 0  # while it runs
        self._stopped = False

    def __call__(self) -> Any:
        with self._lock:
            if self._stopped:
                raise self._kind
            self._thread_id = threading.get_ident()
        try:
            return self._function()
        except StopIteration as error:  # no future takes it: the job would never end
            raise RuntimeError("the task raised StopIteration") from error
        finally:
            end_child(sys.exception())
            self._leave()

    def _leave(self) -> None:
        """What comes too late must not hit the next job of this thread.

        It is met here instead of being taken back: Python 3.11 goes on looking for what was taken
        back, and whoever profiles or debugs the process later waits for ever.
        """
        is_over = False
        while not is_over:
            is_sent = False
            try:
                with self._lock:
                    self._thread_id = 0
                is_sent = self._stopped
                while is_sent:
                    is_sent = _raise_in(threading.get_ident(), self._kind)
                is_over = True
            except self._kind:  # there is one at most: the one sent took an earlier one's place
                is_over = is_sent

    def interrupt(self) -> None:
        """Ends it where it is, or before it begins."""
        with self._lock:
            self._stopped = True
            if self._thread_id:
                _raise_in(self._thread_id, self._kind)


def _raise_in(thread_id: int, kind: type[BaseException]) -> bool:
    """False where the interpreter cannot do it."""
    raise_in = getattr(ctypes.pythonapi, "PyThreadState_SetAsyncExc", None)
    if raise_in is None:
        return False
    raise_in(ctypes.c_ulong(thread_id), ctypes.py_object(kind))
    return True
