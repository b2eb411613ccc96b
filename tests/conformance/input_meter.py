"""Measures how long a request holds the event loop and how much memory it takes, without a clock.

The unit of time is one executed line of Python, which is the same on a busy machine. The meter does
not see time spent inside one call of C code, such as a regular expression that backtracks.
"""

import gc
import sys
import tracemalloc
from asyncio import BaseEventLoop
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import repeat
from operator import length_hint
from pathlib import Path
from types import FrameType
from typing import Any

LINES_PER_MS = 10_000  # Roughly what an ordinary machine executes.
TURN = BaseEventLoop._run_once.__code__  # type: ignore[attr-defined]
# The work of these packages does not depend on the values in a request.
NOT_COUNTED = frozenset(
    ("aiohttp", "asyncio", "importlib", "selectors", "yarl", "input_node", "input_meter")
)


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
        self._earlier_lines = 0  # of the turns that have ended
        # Counts down without allocating an int for each line, which tracemalloc would trace.
        self._lines_left = repeat(True, lines_max)
        self._excess_lines = 0

    def monotonic_ms(self) -> int:
        """A clock for code that yields to the loop after some milliseconds of work."""
        return (self._earlier_lines + self._lines_of_turn()) // LINES_PER_MS

    def _lines_of_turn(self) -> int:
        return self._lines_max - length_hint(self._lines_left) + self._excess_lines

    def _end_turn(self) -> None:
        lines = self._lines_of_turn()
        self.lines = max(self.lines, lines)
        self._earlier_lines += lines
        self._lines_left, self._excess_lines = repeat(True, self._lines_max), 0

    @contextmanager
    def counting_lines(self) -> Iterator[None]:
        counted = self._counted
        self.lines, self.where = 0, ""

        def line(frame: FrameType, event: str, argument: Any) -> Any:
            if not next(self._lines_left, False):
                self._excess_lines += 1
                self.where = self.where or _stack(frame)
            return line

        def call(frame: FrameType, event: str, argument: Any) -> Any:
            code = frame.f_code
            if code is TURN:
                self._end_turn()
                return None
            is_counted = counted.get(code.co_filename)
            if is_counted is None:
                package = str(frame.f_globals.get("__name__")).partition(".")[0]
                is_counted = counted[code.co_filename] = package not in NOT_COUNTED
            return line if is_counted else None

        # The collector would run the finalizers of what earlier requests have left.
        before, collects = sys.gettrace(), gc.isenabled()
        gc.disable()
        sys.settrace(call)
        try:
            yield
        finally:
            sys.settrace(before)
            self._end_turn()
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
