"""Detects workers that were lost at the same time. A job can crash only its own worker, so such a
loss is not blamed on any job."""

from __future__ import annotations

from collections.abc import Iterable

from cluster.actors.workers.session import Session

KNOWN_MAX = 1_000  # lost workers


class Outages:
    def __init__(self, reconnect_grace_ms: int) -> None:
        # A job that crashed one worker reaches the next only after the reconnect grace period.
        self._together_ms = reconnect_grace_ms // 2
        self._last_ms = -reconnect_grace_ms
        self.jobs: dict[int, int] = {}  # The job count of each recently lost worker.

    def takes(self, session: Session, sessions: Iterable[Session], jobs: int) -> bool:
        """Record a lost worker that had `jobs` jobs, and return whether those jobs are blameless.
        They are if other workers were lost at the same time, or if the guilty job was already
        failed."""
        self.jobs[session.worker_id] = jobs + session.has_culprit
        if len(self.jobs) > KNOWN_MAX:
            del self.jobs[next(iter(self.jobs))]
        at_ms, last_ms = _went_ms(session), self._last_ms
        self._last_ms = at_ms
        return (
            session.has_culprit
            or abs(at_ms - last_ms) < self._together_ms
            or any(
                other.sink is None
                and other is not session
                and abs(other.gone_since_ms - at_ms) < self._together_ms
                for other in sessions
            )
        )


def _went_ms(session: Session) -> int:
    return session.gone_since_ms if session.sink is None else session.seen_ms
