"""Records in shared memory which job each thread runs, so that the watchdog can read it.

One call into C can hold the GIL forever, and then this process cannot report the guilty job.
"""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Callable
from itertools import count
from typing import Any

from ..application.context import CURRENT
from .running import Running
from .watchdog_process import CALL, CALLS_MAX, NAME_BYTES

NO_CALL = bytes(CALL.size)


class ThreadCalls:
    """A shared table with one row for each thread. It needs `memfd_create`, which only Linux
    has."""

    def __init__(self) -> None:
        self.descriptor = -1  # for the watchdog
        self._rows = count()
        self._own = threading.local()
        self._memory: mmap.mmap | None = None
        if hasattr(os, "memfd_create"):
            self.descriptor = os.memfd_create("quorate-calls")
            os.truncate(self.descriptor, CALL.size * CALLS_MAX)
            self._memory = mmap.mmap(self.descriptor, 0)

    def run(self, function: Callable[[], Any]) -> Any:
        """Calls the current job's function, and records the job in the thread's row meanwhile."""
        own, memory = self._own, self._memory
        try:
            row, thread_id = own.place
        except AttributeError:
            row, thread_id = own.place = next(self._rows), threading.get_native_id()
        if memory is None or row >= CALLS_MAX:
            return function()
        # Most jobs never need their Context, so it is not created just for this.
        get_context, at = CURRENT.get(), row * CALL.size
        job = getattr(get_context, "__self__", None)
        if isinstance(job, Running):
            name = job.kind.name
        else:
            job = get_context()
            name = job.name
        fields = (thread_id, *job.key, job.failures, job.stop_at, name.encode()[:NAME_BYTES])
        memory[at : at + CALL.size] = CALL.pack(*fields)
        try:
            return function()
        finally:
            memory[at : at + CALL.size] = NO_CALL
