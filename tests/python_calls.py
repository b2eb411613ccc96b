"""Counts the calls of Python functions, which is a measure of cost that needs no clock."""

import gc
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType, FrameType


@contextmanager
def counted_calls() -> Iterator[Counter[CodeType]]:
    """Counts in this thread, and in the threads that start inside the block. A generator counts
    once for each item. The garbage collector is off, or finalizers would be counted."""
    calls: Counter[CodeType] = Counter()

    def count(frame: FrameType, event: str, argument: object) -> None:
        if event == "call":
            calls[frame.f_code] += 1

    collects = gc.isenabled()
    gc.disable()
    threading.setprofile(count)
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
        if collects:
            gc.enable()
