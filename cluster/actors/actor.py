"""The base class of actors: one asyncio task with one bounded mailbox.

`tell` never blocks. If an actor crashes, the supervisor restarts it, and `on_start` rebuilds the
actor's data from the replicated state.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

# Yield to the event loop after this many, so that a burst cannot stall the node.
MESSAGES_PER_TURN = 64


class Actor:
    """An asyncio task that handles the messages in its mailbox one at a time.

    Subclasses define `on_start`, `receive` and, if they hold resources, `on_stop`. Most messages
    are only wake-ups, because the actor finds its work in the replicated state.
    """

    name = "actor"
    mailbox_max = 1  # One pending wake-up is enough.

    def __init__(self) -> None:
        self._mailbox: deque[Any] = deque()
        self._wakeup: asyncio.Future[None] | None = None
        self._active = False  # from `on_start` to `on_stop`
        self._timer: asyncio.TimerHandle | None = None

    def tell(self, message: Any) -> bool:
        """Queue a message. Return False and drop the message if the mailbox is full."""
        if len(self._mailbox) >= self.mailbox_max:
            return False
        self._mailbox.append(message)
        if self._wakeup is not None and not self._wakeup.done():
            self._wakeup.set_result(None)
        return True

    @property
    def waiting(self) -> int:
        """The number of messages in the mailbox."""
        return len(self._mailbox)

    def _call_in(self, delay_s: float, call: Callable[..., object], *args: object) -> None:
        """Schedule one call after `delay_s`. Stopping the actor cancels the call."""
        self._timer = asyncio.get_running_loop().call_later(delay_s, call, *args)

    def _cancel_timer(self) -> None:
        """Cancel the call that `_call_in` scheduled last."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    async def on_start(self) -> None:
        """Rebuild the actor's data from the state. Runs at every start, also after a crash."""

    async def receive(self, message: Any) -> None:
        """Handle one message. An exception restarts the actor."""

    async def on_stop(self) -> None:
        """Release what `on_start` acquired."""

    async def run(self) -> None:
        """Handle messages until the task is cancelled or a handler raises an exception."""
        self._mailbox.clear()
        self._active = True
        try:
            await self.on_start()
            while True:
                handled = 0
                while self._mailbox:
                    await self.receive(self._mailbox.popleft())
                    handled += 1
                    if handled % MESSAGES_PER_TURN == 0:
                        await asyncio.sleep(0)
                self._wakeup = asyncio.get_running_loop().create_future()
                await self._wakeup
        finally:
            self._wakeup = None
            self._active = False
            self._cancel_timer()
            await self.on_stop()
