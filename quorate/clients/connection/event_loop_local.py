"""Per-event-loop storage, which lets several event loops share one client.

Connections, tasks and futures belong to a loop, so each loop gets its own.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PerLoop(Generic[T]):
    """Holds one value per event loop. `make()` creates the value on first use. After a loop has
    closed, `retire` is called with its value, on another loop."""

    def __init__(self, make: Callable[[], T], retire: Callable[[T], None] = lambda _: None) -> None:
        self._make = make
        self._retire = retire
        self._owned: dict[asyncio.AbstractEventLoop, T] = {}
        self._lock = threading.Lock()

    def get(self) -> T:
        """Returns the running loop's value, and creates it if necessary."""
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
        """Removes and returns all (loop, value) pairs."""
        with self._lock:
            owned, self._owned = self._owned, {}
        return list(owned.items())
