"""A timer wheel for workers' liveness checks, so that the leader need not scan all workers.

Each session is in the slot for the time at which it would count as lost. A heartbeat does not move
the session. When the slot is due, a session that is still alive moves to a later slot. So a session
costs one check per timeout period, however often it sends heartbeats.
"""

from __future__ import annotations

from cluster.actors.workers.session import Session

SLOT_MS = 10


class Watch:
    """Sessions by the time of their next liveness check, in monotonic milliseconds."""

    def __init__(self, now_ms: int) -> None:
        self._next = now_ms // SLOT_MS
        self._slots: dict[int, list[Session]] = {}

    def look_at(self, session: Session, due_ms: int) -> None:
        """Schedule a check at or just after `due_ms`, unless an earlier check is scheduled."""
        slot = max(-(-due_ms // SLOT_MS), self._next)
        if session.look_slot is not None and self._next <= session.look_slot <= slot:
            return
        session.look_slot = slot
        self._slots.setdefault(slot, []).append(session)

    def due(self, now_ms: int) -> list[Session]:
        """Remove and return the sessions whose check is due."""
        found = []
        last = now_ms // SLOT_MS
        while self._next <= last:
            for session in self._slots.pop(self._next, ()):
                if session.look_slot == self._next:  # Otherwise it has moved to an earlier slot.
                    session.look_slot = None
                    found.append(session)
            self._next += 1
        return found
