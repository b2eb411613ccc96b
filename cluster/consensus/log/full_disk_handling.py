"""Handles full disks: the node remains a member but accepts no new entries.

Space for the term and vote is preallocated, so the node can still vote. A follower rejects entries
and tells the leader. A leader refuses proposals and transfers leadership to a member with space. It
also refuses proposals if a majority has no space. A node with a full disk does not campaign.
Everything resumes automatically when space is freed.
"""

import logging
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.network.message_format import NoSpace
from cluster.consensus.public_types import DISK_FULL
from cluster.consensus.pysyncobj_patches import now

logger = logging.getLogger("quorate.consensus.space")

REPORT_VALID_S = 1.0  # How long a peer's report is valid. The peer repeats it with every heartbeat.
TRANSFER_AFTER_S = 0.2
TRANSFER_INTERVAL_S = 5.0


class DiskSpace(RaftComponent):
    """Tracks which members have a full disk, and what this node may do as a result."""

    def __init__(self, dependencies: RaftDependencies) -> None:
        super().__init__(dependencies)
        self._is_enabled = dependencies.guards.on("b8_full_disk")
        self.is_full = False  # this node's own disk is full
        self._reported_full_at: dict[str, float] = {}  # When each peer last reported a full disk.
        self._full_since = 0.0
        self.log_is_stuck = False  # The log is too long and cannot be compacted.
        self.awaits_snapshot = False  # The rest of the disk is for the snapshot in progress.
        self._transferred_at = -TRANSFER_INTERVAL_S
        self.rank: Callable[[str], tuple[int, ...]] = lambda peer: ()  # see `MemberHealth.rank`

    def refresh(self) -> None:
        """Update `is_full` from the disk's state. Called once per run."""
        lacks_space = self._journal.disk_is_full or self.log_is_stuck or self.awaits_snapshot
        is_full = lacks_space and self._is_enabled
        if is_full is self.is_full:
            return
        self.is_full = self._counters.disk_full = is_full
        self._full_since = now()
        if self.awaits_snapshot:
            logger.warning(
                "the disk of the data folder %s is nearly full: no entries are taken until a "
                "snapshot has shortened the journal",
                self._config.data_dir,
            )
        elif is_full:
            logger.error(
                "the disk of the data folder %s is full: no entries are taken until there is "
                "space, so this node cannot add jobs or other changes to its Raft log. Free "
                "space on that disk",
                self._config.data_dir,
            )
        else:
            logger.warning("the disk of the data folder %s has space again", self._config.data_dir)

    def is_peer_full(self, peer: str) -> bool:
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
        return not self.is_full or self._member_tracker.is_only_voter

    def refusal(self) -> str | None:
        """Return the reason why the leader cannot accept proposals, or None."""
        if self.is_full:
            return f"{DISK_FULL}: on the leader, {self._config.node_id}"
        if not self._reported_full_at:
            return None
        full_peers = [peer for peer in self._member_tracker.voters if self.is_peer_full(peer)]
        if not self._member_tracker.is_majority(
            {self._config.node_id, *self._member_tracker.voters} - set(full_peers)
        ):
            return f"{DISK_FULL}: on {', '.join(full_peers)}"
        return None

    def transfer_target(self) -> str | None:
        """Return a peer to transfer leadership to because this disk is full, at most every 5 s."""
        now_s = now()
        is_due = (
            self.is_full and self._engine.is_leader and now_s - self._full_since > TRANSFER_AFTER_S
        )
        if not is_due or now_s - self._transferred_at < TRANSFER_INTERVAL_S:
            return None
        contact_cutoff = now_s - self._config.election_min_ms / 1000
        candidates = [
            peer
            for peer in self._member_tracker.voters
            if self._network.epoch(peer)
            and not self.is_peer_full(peer)
            and self._engine.last_response_at(peer) > contact_cutoff
        ]
        if not candidates:
            return None
        self._transferred_at = now_s
        return max(candidates, key=lambda peer: (self.rank(peer), peer))
