"""One client may be used from several event loops, one after another or in threads side by side.

What belongs to a loop (connections, tasks, futures) exists once for each of them.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerLoop(Generic[T]):
    """`make()` is called on each loop that asks; `retire` gets, on another loop, what belonged to
    one that has been closed."""

    def __init__(self, make: Callable[[], T], retire: Callable[[T], None] = lambda _: None) -> None:
        self._make = make
        self._retire = retire
        self._owned: dict[asyncio.AbstractEventLoop, T] = {}
        self._lock = threading.Lock()

    def get(self) -> T:
        """What belongs to the running loop."""
        loop = asyncio.get_running_loop()
        found = self._owned.get(loop)
        if found is None:
            with self._lock:
                gone = [other for other in self._owned if other.is_closed()]
                retired = [self._owned.pop(other) for other in gone]
                found = self._owned[loop] = self._make()
            for item in retired:
                self._retire(item)
        return found

    def take_all(self) -> list[tuple[asyncio.AbstractEventLoop, T]]:
        """Everything, which is then forgotten here."""
        with self._lock:
            owned, self._owned = self._owned, {}
        return list(owned.items())
