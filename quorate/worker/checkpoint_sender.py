"""Buffers the checkpoints of running jobs, and sends the latest of each once a second.

A result never overtakes an earlier checkpoint. After a reconnect all checkpoints are resent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterable

from .frame_decoding import Key

INTERVAL_SECONDS = 1.0
EARLY_SECONDS = 0.01  # tolerance for a timer that fires early
AT_ONCE = 100  # in a frame

Item = tuple[int, int, bytes]


class CheckpointOutbox:
    """The outgoing checkpoints. Use it only on the event loop. It sets `wake` when some are due."""

    def __init__(self, wake: asyncio.Event) -> None:
        self._wake = wake
        self._latest: dict[Key, bytes] = {}
        self._unsent: dict[Key, None] = {}
        self._next_at = 0.0  # on the loop's clock
        self._timer: asyncio.TimerHandle | None = None

    def __bool__(self) -> bool:
        return bool(self._latest)

    def put(self, key: Key, state: bytes) -> None:
        """Replaces the attempt's previous checkpoint."""
        self._latest[key] = state
        self._unsent[key] = None
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_at(max(self._next_at, loop.time()), self._wake.set)

    def take(self, ended: Container[Key]) -> list[Item]:
        """Returns the checkpoints that are due, and those of attempts that have `ended`."""
        loop = asyncio.get_running_loop()
        is_due = loop.time() >= self._next_at - EARLY_SECONDS
        keys = [key for key in self._unsent if is_due or key in ended]
        for key in keys:
            del self._unsent[key]
        if is_due:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if keys:
                self._next_at = loop.time() + INTERVAL_SECONDS
        return [(*key, self._latest[key]) for key in keys]

    def forget(self, keys: Iterable[Key]) -> None:
        """Drops the checkpoints of attempts whose results are acknowledged or no longer needed."""
        for key in keys:
            self._latest.pop(key, None)
            self._unsent.pop(key, None)

    def hurry(self) -> None:
        """Makes the pending checkpoints due at once."""
        self._next_at = 0.0
        self._wake.set()

    def resend(self) -> None:
        """Marks all checkpoints as unsent after a reconnect."""
        self._unsent = dict.fromkeys(self._latest)
        self._next_at = 0.0
