"""A thread that calculates takes the interpreter from the loop for 5 ms at a time, whenever that
lets go of it for a socket. One that rests after each millisecond holds up nobody."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

T = TypeVar("T")

WORK_S, REST_S = 0.001, 0.01
RESTS_MAX = 120  # then whoever waits for the result has waited enough


class Pace:
    """For one calculation, in a thread. `load` tells how busy the loop is, from 0 to 1."""

    def __init__(self, load: Callable[[], float]) -> None:
        self._load = load
        self._rests_left = RESTS_MAX

    def of(self, items: Iterable[T]) -> Iterator[T]:
        """The same, with rests between them."""
        until_s = time.monotonic() + WORK_S
        for item in items:
            yield item
            if self._rests_left and time.monotonic() > until_s:
                if load := self._load():
                    self._rests_left -= 1
                    time.sleep(REST_S * load)
                until_s = time.monotonic() + WORK_S


AT_ONCE = Pace(lambda: 0.0)
