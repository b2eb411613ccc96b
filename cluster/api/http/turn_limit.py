"""Spreads a burst of similar work over several turns of the event loop.

One turn reads every socket that has data. If thousands of callers send at the same moment, handling
them all in that turn would keep the leader's heartbeats back for longer than an election timeout.
"""

import asyncio
from collections import deque
from collections.abc import Callable


class TurnLimit:
    """Lets about `per_turn` callers pass in each turn, in the order of their arrival."""

    per_turn = 64

    def __init__(self) -> None:
        self.waiting: deque[Callable[[], None]] = deque()
        self._passes_left = self.per_turn

    def try_pass(self) -> bool:
        """Returns whether the caller may go on now. If not, it adds a callback to `waiting`."""
        if not self._passes_left:
            return False
        self._passes_left -= 1
        if not self._passes_left:
            asyncio.get_running_loop().call_soon(self._next_turn)
        return True

    async def wait(self) -> None:
        if not self.try_pass():
            passed = asyncio.Event()
            self.waiting.append(passed.set)
            await passed.wait()

    def _next_turn(self) -> None:
        self._passes_left = self.per_turn
        while self.waiting and self.try_pass():
            asyncio.get_running_loop().call_soon(self.waiting.popleft())
