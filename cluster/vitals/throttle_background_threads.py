"""Throttles CPU-bound threads so that they do not delay the event loop.

Whenever the loop releases the GIL for a socket call, a computing thread can keep it for up to 5 ms.
A thread that sleeps after each millisecond of work avoids that delay.
"""

import time
from collections.abc import Callable, Iterable, Iterator

WORK_S, SLEEP_S = 0.001, 0.01
SLEEPS_MAX = 120  # After this many sleeps, the computation runs at full speed.


class ThreadThrottle:
    """Throttles one computation in a thread. `load()` returns the loop's load, from 0 to 1."""

    def __init__(self, load: Callable[[], float]) -> None:
        self._load = load
        self._sleeps_left = SLEEPS_MAX

    def throttled[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yield the items, sleeping between them in proportion to the loop's load."""
        until_s = time.monotonic() + WORK_S
        for item in items:
            yield item
            if self._sleeps_left and time.monotonic() > until_s:
                if load := self._load():
                    self._sleeps_left -= 1
                    time.sleep(SLEEP_S * load)
                until_s = time.monotonic() + WORK_S


UNTHROTTLED = ThreadThrottle(lambda: 0.0)
