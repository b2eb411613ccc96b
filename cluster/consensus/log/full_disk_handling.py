"""Handles full disks: the node remains a member but accepts no new entries.

Space for the term and vote is preallocated, so the node can still vote. A follower rejects entries
and tells the leader. A leader refuses proposals and transfers leadership to a member with space. It
also refuses proposals if a majority has no space. A node with a full disk does not campaign.
Everything resumes automatically when space is freed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, Shared
from cluster.consensus.network.message_format import NoSpace
from cluster.consensus.public_types import DISK_FULL
from cluster.consensus.pysyncobj_patches import now

logger = logging.getLogger("quorate.consensus.space")

REPORT_VALID_S = 1.0  # How long a peer's report is valid. The peer repeats it with every heartbeat.
GIVE_WAY_AFTER_S = 0.2
GIVE_WAY_AGAIN_S = 5.0


class Space(RaftComponent):
    """Tracks which members have a full disk, and what this node may do as a result."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._is_enabled = shared.guards.on("b8_full_disk")
        self.is_out = False  # this node's own disk is full
        self._reported_full_at: dict[str, float] = {}  # When each peer last reported a full disk.
        self._full_since = 0.0
        self.log_is_stuck = False  # The log is too long and cannot be compacted.
        self._gave_way_at = -GIVE_WAY_AGAIN_S
        self.acked: Callable[[str], int] = lambda peer: 0  # Returns a follower's match index.

    def refresh(self) -> None:
        """Update `is_out` from the disk's state. Called once per run."""
        out = self._journal.disk_is_full or self.log_is_stuck
        is_full = out and self._is_enabled
        if is_full is self.is_out:
            return
        self.is_out = self._counters.disk_full = is_full
        if is_full:
            self._full_since = now()
            logger.error(
                "the disk of the data folder %s is full: no entries are taken until there is "
                "space, so this node cannot add jobs or other changes to its Raft log. Free "
                "space on that disk",
                self._config.data_dir,
            )
        else:
            logger.warning("the disk of the data folder %s has space again", self._config.data_dir)

    def is_out_at(self, peer: str) -> bool:
        reported_at = self._reported_full_at.get(peer)
        return reported_at is not None and now() - reported_at < REPORT_VALID_S

    def report_full(self, peer: str) -> None:
        """Tell the leader that this node cannot store what it sent."""
        self._send_queue.send(peer, NoSpace(self._engine.term))

    def on_follower_full(self, peer: str, message: NoSpace) -> None:
        """Record a follower's full disk. The message also shows that the follower is alive."""
        if self._engine.is_leader and message.term == self._engine.term:
            self._reported_full_at[peer] = now()
            self._engine.note_answer(peer)

    def may_campaign(self) -> bool:
        """Return whether this node may campaign. A sole voter always may, so that it can report
        errors."""
        return not self.is_out or self._roster.is_only_voter

    def refusal(self) -> str | None:
        """Return the reason why the leader cannot accept proposals, or None."""
        if self.is_out:
            return f"{DISK_FULL}: on the leader, {self._config.node_id}"
        if not self._reported_full_at:
            return None
        out = [peer for peer in self._roster.voters if self.is_out_at(peer)]
        if not self._roster.is_majority({self._config.node_id, *self._roster.voters} - set(out)):
            return f"{DISK_FULL}: on {', '.join(out)}"
        return None

    def successor(self) -> str | None:
        """Return a peer to transfer leadership to because this disk is full, at most every 5 s."""
        at = now()
        is_due = self.is_out and self._engine.is_leader and at - self._full_since > GIVE_WAY_AFTER_S
        if not is_due or at - self._gave_way_at < GIVE_WAY_AGAIN_S:
            return None
        lately = at - self._config.election_min_ms / 1000
        candidates = [
            peer
            for peer in self._roster.voters
            if self._network.epoch(peer)
            and not self.is_out_at(peer)
            and self._engine.last_response_at(peer) > lately
        ]
        if not candidates:
            return None
        self._gave_way_at = at
        return max(candidates, key=lambda peer: (self.acked(peer), peer))
