"""Per-event-loop storage, which lets several event loops share one client.

Connections, tasks and futures belong to a loop, so each loop gets its own.
"""

import asyncio
from collections.abc import Callable

from ...system.fork_safety import ProcessLock


class LoopLocal[T]:
    """Holds one value per event loop. `make()` creates the value on first use. After a loop has
    closed, `retire` is called with its value, on another loop."""

    def __init__(self, make: Callable[[], T], retire: Callable[[T], None] = lambda _: None) -> None:
        self._make = make
        self._retire = retire
        self._by_loop: dict[asyncio.AbstractEventLoop, T] = {}
        self._lock = ProcessLock()

    def get(self) -> T:
        """Returns the running loop's value, and creates it if necessary."""
        loop = asyncio.get_running_loop()
        value = self._by_loop.get(loop)
        if value is None:
            with self._lock():
                closed_loops = [other for other in self._by_loop if other.is_closed()]
                retired = [self._by_loop.pop(other) for other in closed_loops]
                value = self._by_loop[loop] = self._make()
            for item in retired:
                self._retire(item)
        return value

    def discard(self) -> None:
        """Removes the running loop's value, if it has one."""
        with self._lock():
            self._by_loop.pop(asyncio.get_running_loop(), None)

    def take_all(self) -> list[tuple[asyncio.AbstractEventLoop, T]]:
        """Removes and returns all (loop, value) pairs."""
        with self._lock():
            by_loop, self._by_loop = self._by_loop, {}
        return list(by_loop.items())
