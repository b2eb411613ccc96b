"""The single timer of a Raft node, which drives heartbeats, elections and timeouts.

It fires often while work is in progress, and otherwise only when a heartbeat or election is due.
Incoming messages run the node immediately and do not wait for the timer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from .core import Core
from .host import Host
from .interface import Role
from .pysyncobj_patches import now

# The longest idle sleep. A longer one could look like a stall (see `Core._note_stall`), and one
# shorter than the heartbeat interval would wake an idle node needlessly.
REST_SHARE = 1 / 4  # of the shortest election timeout


class Ticker:
    """Calls `tick` when the timer fires. The run that `tick` triggers must call `plan` again."""

    def __init__(self, host: Host, tick: Callable[[], None]) -> None:
        self._host = host
        self._tick = tick
        self._timer: asyncio.TimerHandle | None = None
        self._at = 0.0
        # A hook for measuring event loop lag.
        self.on_due: Callable[[float], None] = lambda due_at: None

    def plan(self, core: Core) -> None:
        """Schedule the next tick. Call this after every run, because deadlines may have changed."""
        at, often_s = now(), self._host.timer_s
        if self._timer is not None and self._at - at <= often_s:
            return
        delay_s = max(rest_s(core, at), often_s)
        if self._timer is not None:
            if at + delay_s >= self._at:
                return
            self._timer.cancel()
        self._at = at + delay_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._due)

    def _due(self) -> None:
        self._timer = None
        self.on_due(self._at)
        self._tick()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def rest_s(core: Core, at: float) -> float:
    """Return how long the node may sleep if no message arrives, or 0 while work is in progress."""
    engine = core.engine
    if engine.leader() is None or _has_work(core):
        return 0.0
    longest_s = core.config.election_min_ms / 1000 * REST_SHARE
    due = engine.heartbeat_due_at() if engine.role() is Role.LEADER else engine.deadline
    return min(due - at, longest_s)


def _has_work(core: Core) -> bool:
    """Return whether any operation in progress needs timeouts or further steps."""
    return (
        not core.journal.is_durable
        or len(core.proposals) > 0
        or len(core.reads) > 0
        or core.engine.applied_index < core.appliable()
        or core.replicator.lowest_sender_index() is not None
    )
