"""Temporarily deprioritises workers that fail jobs or lag.

A worker with a full disk fails its jobs at once, so it always has free slots and would attract most
new jobs. A deprioritised worker still gets jobs when all others are full. If the jobs are at fault,
all workers are deprioritised, which changes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from cluster.actors.services import AttemptError
from cluster.actors.workers.session import Session

FAILURES = 5  # Consecutive retryable failures that deprioritise a worker.
LAST_S = 30.0


class Troubles:
    def __init__(self, failures: dict[int, int], follow: Callable[[Session], None]) -> None:
        """`failures` counts consecutive failures by worker id, and is reset elsewhere on a success.
        `follow` is called with a session whose priority has changed."""
        self._failures = failures
        self._follow = follow

    def failed(self, session: Session, errors: Sequence[AttemptError]) -> None:
        count = sum(error.retryable and not error.postpones for error in errors)
        if not count:
            return
        count += self._failures.get(session.worker_id, 0)
        self._failures[session.worker_id] = count
        if count >= FAILURES:
            self.lags(session)

    def lags(self, session: Session) -> None:
        if session.is_last:
            return
        session.is_last = True
        self._follow(session)
        asyncio.get_running_loop().call_later(LAST_S, self._ends, session)

    def _ends(self, session: Session) -> None:
        session.is_last = False
        self._failures.pop(session.worker_id, None)
        self._follow(session)
