"""Counts executed bytecode instructions, to measure the cost of code without a clock.

Unlike time, the count is the same on a busy machine, as long as the counted code reads no clock
(see `tests.stopped_clock`). It leaves out C code, and differs between releases of Python. The event
loop's own code is not counted, because the number of its iterations depends on timing.
"""

import contextlib
import gc
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

LOOP = {"asyncio.base_events", "asyncio.events", "asyncio.selector_events", "selectors"}
LOOP |= {"_weakrefset"}  # iterates over all tasks of the process when a loop ends


class Steps:
    """Counts this thread's instructions inside `counting()`, except in frames entered earlier."""

    def __init__(self) -> None:
        # The keys are ids, because a code object computes its hash anew for each lookup.
        self._codes: dict[int, CodeType] = {}
        self._counts: defaultdict[int, int] = defaultdict(int)

    @property
    def _by_code(self) -> Counter[CodeType]:
        counts: Counter[CodeType] = Counter()
        for key, count in [*self._counts.items()]:
            counts[self._codes[key]] += count
        return counts

    @property
    def total(self) -> int:
        return self._by_code.total()

    def dearest(self, count: int = 5) -> list[tuple[str, int]]:
        """Returns the `count` functions that executed the most instructions."""
        return [
            (f"{Path(code.co_filename).name}:{code.co_qualname}", steps)
            for code, steps in self._by_code.most_common(count)
        ]

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Counts inside the block. The garbage collector is off, or finalizers would be counted."""
        before, collects = sys.gettrace(), gc.isenabled()
        gc.disable()
        sys.settrace(self._enter)
        try:
            yield
        finally:
            sys.settrace(before)
            if collects:
                gc.enable()

    def _enter(self, frame: FrameType, event: str, argument: Any) -> Any:
        if frame.f_globals.get("__name__") in LOOP:
            return None
        self._codes[id(frame.f_code)] = frame.f_code
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self._step

    def _step(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "opcode":
            self._counts[id(frame.f_code)] += 1
        return self._step
