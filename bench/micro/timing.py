"""Times one step. The step is prepared anew for each round, and the fastest round counts.

It measures this thread's CPU time, so other processes interfere only through caches. The garbage
collector is off, because nothing here creates cycles.
"""

import gc
import time
from collections.abc import Callable
from dataclasses import dataclass

ROUNDS = 5

Work = Callable[[], object]


@dataclass(frozen=True)
class Step:
    """One microbenchmark. `prepare()` returns the timed work, which does `count` operations.

    With `waits`, wall-clock time is measured instead, because waiting for a disk takes no CPU time.
    """

    name: str
    count: int
    prepare: Callable[[], Work]
    per: str = "job"
    waits: bool = False

    def microseconds(self, rounds: int = ROUNDS) -> float:
        return min(self._once() for _ in range(rounds)) / self.count * 1e6

    def _once(self) -> float:
        work = self.prepare()
        clock = time.perf_counter if self.waits else time.thread_time
        gc.collect()
        gc.disable()
        try:
            started = clock()
            work()
            return clock() - started
        finally:
            gc.enable()
