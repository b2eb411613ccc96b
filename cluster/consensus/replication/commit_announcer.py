"""Sends the commit index to followers when no new entry carries it, so that they apply promptly.

The announcement is delayed briefly, because another entry often follows and makes it
unnecessary.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, Shared
from cluster.consensus.pysyncobj_patches import now

from .proposals import Proposals
from .replicator import Replicator

ANNOUNCE_AFTER_S = 0.002
ANNOUNCE_EVERY_S = 0.005

Work = Callable[[], None]


def call_after_delay(work: Work) -> None:
    """Run `work` after a short delay, behind the callbacks that are ready by then."""
    loop = asyncio.get_running_loop()
    loop.call_later(ANNOUNCE_AFTER_S, loop.call_soon, work)


class Announcer(RaftComponent):
    """Sends the leader's commit index to followers after a short delay."""

    def __init__(
        self,
        shared: Shared,
        proposals: Proposals,
        replicator: Replicator,
        later: Callable[[Work], object],
    ) -> None:
        super().__init__(shared)
        self._proposals = proposals
        self._replicator = replicator
        self._later = later
        self._announced = shared.engine.commit_index
        self._announced_at = 0.0
        self._is_planned = False

    def announce_if_advanced(self) -> None:
        """Schedule an announcement if the commit index has advanced. Called after each run."""
        commit = self._engine.commit_index
        if not self._engine.is_leader:
            self._announced = commit
        elif commit > self._announced and not self._is_planned:
            self._is_planned = True
            self._later(self._announce)

    def _announce(self) -> None:
        """Send the commit index. While later entries are pending, limit the rate, as they carry it
        too."""
        self._is_planned = False
        commit, at = self._engine.commit_index, now()
        if commit <= self._announced:
            return
        is_last = commit == self._journal.last_index and not self._proposals.queued
        if is_last or at - self._announced_at >= ANNOUNCE_EVERY_S:
            self._announced, self._announced_at = commit, at
            self._replicator.send(heartbeat=False, announce=True)
