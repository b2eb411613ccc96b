"""Notifies listeners when the cluster's members or their addresses change.

Workers are notified on their stream, and clients through a long poll. A node's address becomes
known when it connects, without a log entry, so this module polls while there are listeners.
"""

import asyncio
from collections.abc import Callable

from aiohttp import web

from cluster.raft_state import RaftState

POLL_SECONDS = 0.5


class MemberChangeWatcher:
    """Watches the member addresses that one node knows, and calls listeners when they change."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._listeners: set[Callable[[], None]] = set()
        self._addresses: list[tuple[str, str | None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Registers `listener`, which is called after every change until `forget`."""
        self._listeners.add(listener)
        if self._timer is None and not self._is_closed:
            self._addresses = self._raft.addresses()
            self._schedule_poll()

    def forget(self, listener: Callable[[], None]) -> None:
        self._listeners.discard(listener)

    async def wait_for_change(self, timeout_s: float) -> None:
        """Returns after the next change, when the time is up, or when the node stops."""
        if self._is_closed:
            return
        changed = asyncio.Event()
        self.add_listener(changed.set)
        try:
            async with asyncio.timeout(timeout_s):
                await changed.wait()
        except TimeoutError:
            pass
        finally:
            self.forget(changed.set)

    async def close(self, app: web.Application) -> None:
        """Wakes all listeners when the node stops, so that no request delays the shutdown."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        self._notify()

    def _schedule_poll(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_SECONDS, self._poll)

    def _poll(self) -> None:
        self._timer = None
        if not self._listeners:
            return
        self._schedule_poll()
        addresses = self._raft.addresses()
        if addresses != self._addresses:
            self._addresses = addresses
            self._notify()

    def _notify(self) -> None:
        for listener in list(self._listeners):
            listener()


MEMBER_CHANGES: web.AppKey[MemberChangeWatcher] = web.AppKey("member_changes", MemberChangeWatcher)
