"""Measures how long a request holds the event loop and how much memory it takes, without a clock.

The unit of time is one executed line of Python, which is the same on a busy machine. The meter does
not see time spent inside one call of C code, such as a regular expression that backtracks.
"""

from __future__ import annotations

import gc
import sys
import tracemalloc
from asyncio import BaseEventLoop
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

LINES_PER_MS = 10_000  # Roughly what an ordinary machine executes.
TURN = BaseEventLoop._run_once.__code__  # type: ignore[attr-defined]
# The work of these packages does not depend on the values in a request.
NOT_COUNTED = frozenset(("aiohttp", "asyncio", "importlib", "selectors", "yarl", "input_node"))


class Meter:
    """`lines` is the longest run of lines between two turns of the loop, and `where` the function
    that was running when that run exceeded the budget. Other threads are not counted."""

    def __init__(self, lines_max: int) -> None:
        self.lines = 0
        self.where = ""
        self.peak_bytes = 0
        self._held_bytes = 0
        self._lines_max = lines_max
        self._counted: dict[str, bool] = {}  # by file name
        self._total = [0]

    def monotonic_ms(self) -> int:
        """A clock for code that yields to the loop after some milliseconds of work."""
        return self._total[0] // LINES_PER_MS

    @contextmanager
    def counting_lines(self) -> Iterator[None]:
        total, counted = self._total, self._counted
        began = total[0]
        self.lines, self.where = 0, ""

        def line(frame: FrameType, event: str, argument: Any) -> Any:
            total[0] += 1
            return line

        def call(frame: FrameType, event: str, argument: Any) -> Any:
            nonlocal began
            code = frame.f_code
            if code is TURN:
                self.lines, began = max(self.lines, total[0] - began), total[0]
                return None
            is_counted = counted.get(code.co_filename)
            if is_counted is None:
                package = str(frame.f_globals.get("__name__")).partition(".")[0]
                is_counted = counted[code.co_filename] = package not in NOT_COUNTED
            if not is_counted:
                return None
            if total[0] - began > self._lines_max and not self.where:
                self.where = _stack(frame)
            return line

        # The collector would run the finalizers of what earlier requests have left.
        before, collects = sys.gettrace(), gc.isenabled()
        gc.disable()
        sys.settrace(call)
        try:
            yield
        finally:
            sys.settrace(before)
            self.lines = max(self.lines, total[0] - began)
            if collects:
                gc.enable()

    @contextmanager
    def tracing_memory(self) -> Iterator[None]:
        self.peak_bytes = self._held_bytes = 0
        tracemalloc.start()
        try:
            yield
        finally:
            self._stop_tracing_memory()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Measures nothing in the block. Memory that was in use before it counts as never freed."""
        tracer, traces_memory = sys.gettrace(), tracemalloc.is_tracing()
        sys.settrace(None)
        if traces_memory:
            self._stop_tracing_memory()
        try:
            yield
        finally:
            if traces_memory:
                tracemalloc.start()
            sys.settrace(tracer)

    def _stop_tracing_memory(self) -> None:
        current, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        self.peak_bytes = max(self.peak_bytes, self._held_bytes + peak)
        self._held_bytes += current


def _stack(frame: FrameType | None, most: int = 6) -> str:
    names: list[str] = []
    while frame is not None and len(names) < most:
        name = f"{Path(frame.f_code.co_filename).name}:{frame.f_code.co_name}"
        if name not in names:
            names.append(name)
        frame = frame.f_back
    return " < ".join(names)
