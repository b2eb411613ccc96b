"""Detects a hung journal disk, and makes a leader with such a disk step down."""

import logging

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.replication.replicator import Replicator

logger = logging.getLogger("quorate.consensus.core")


class HungDiskDetector(RaftComponent):
    """Measures how long the journal's current write has been pending."""

    def __init__(self, dependencies: RaftDependencies, replicator: Replicator) -> None:
        super().__init__(dependencies)
        self._replicator = replicator
        self.last_progress_at = now()  # When the disk last finished a write or was idle.

    def pending_write_s(self) -> float:
        return 0.0 if self._journal.is_durable else max(now() - self.last_progress_at, 0.0)

    def check(self, now_s: float) -> None:
        """Step down if this leader's disk hangs while a majority of the others make progress."""
        engine = self._engine
        if self._journal.is_durable:
            self.last_progress_at = now_s
            return
        hung = now_s - self.last_progress_at > self._config.disk_stall_ms / 1000
        hung = hung and self._guards.on("disk_stall")
        if hung and engine.is_leader and self._replicator.others_are_ahead():
            logger.error(
                "the journal's disk hangs; another node has to lead, so this one steps down"
            )
            self._counters.errors["disk_stalled"] += 1
            engine.step_down()
