"""Counts executed bytecode instructions: what a step costs, without a clock.

Unlike time, the count is the same on a busy machine, as long as what is counted does not look at a
clock itself (see `tests.stopped_clock`). It leaves out what C code does, and differs between
releases of Python. Turns of the event loop do not count: how many there are depends on the moment.
"""

from __future__ import annotations

import contextlib
import gc
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

LOOP = {"asyncio.base_events", "asyncio.events", "asyncio.selector_events", "selectors"}
LOOP |= {"_weakrefset"}  # all tasks of this process, when a loop ends


class Steps:
    """Of this thread, inside `counting()`; frames that were entered before do not count."""

    def __init__(self) -> None:
        # The keys are ids, because a code object computes its hash anew for each lookup.
        self._codes: dict[int, CodeType] = {}
        self._counts: defaultdict[int, int] = defaultdict(int)
        self.functions = 0  # that were called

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
        """The functions that took the most."""
        return [
            (f"{Path(code.co_filename).name}:{code.co_qualname}", steps)
            for code, steps in self._by_code.most_common(count)
        ]

    def within(self, *folders: str) -> int:
        """Those of functions whose file lies there."""
        return sum(
            steps
            for code, steps in self._by_code.items()
            if any(folder in code.co_filename for folder in folders)
        )

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """The collector rests meanwhile: it would run the finalizers of what others have left."""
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
        self.functions += 1
        self._codes[id(frame.f_code)] = frame.f_code
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self._step

    def _step(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "opcode":
            self._counts[id(frame.f_code)] += 1
        return self._step
