"""Handles peers that reject this node because of its data folder or its cluster incarnation.

Either the peer is right and this node must stop, or the peer missed the entries that replaced a
lost folder with this one. Such a peer (a "doubter") accepts no entries from this node. If this
node is the leader, it transfers leadership so that the peer can catch up.

Two incarnations of a cluster reject each other. The one with a majority of the members
continues.
"""

from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.network.mesh import RefusedByPeer
from cluster.consensus.pysyncobj_patches import now

from .incarnation import OTHER_INCARNATION
from .refused_connection_messages import (
    COPIED_FOLDER,
    FATAL_MESSAGES,
    IN_DOUBT,
    OLD_INCARNATION_MESSAGE,
    log_folder_mismatch,
    log_refusal,
)

REJECTION_VALID_S = 3.0  # How long a rejection counts. Peers redial at least this often.
# A peer may reject this node just before it receives the entry, so wait a little.
TRANSFER_AFTER_S = 0.5
TRANSFER_INTERVAL_S = 5.0


class PeerRejections(RaftComponent):
    """Tracks the peers that reject this node's data folder or incarnation."""

    def __init__(self, dependencies: RaftDependencies) -> None:
        super().__init__(dependencies)
        self._rejected_at: dict[str, float] = {}  # When each peer last rejected this node's folder.
        self._other_incarnation_peers: set[str] = (
            set()
        )  # Members whose data is of another incarnation.
        self._rejected_since = 0.0
        self._transferred_at = -TRANSFER_INTERVAL_S
        self.rank: Callable[[str], tuple[int, ...]] = lambda peer: ()  # see `MemberHealth.rank`

    def on_refused(self, event: RefusedByPeer) -> str | None:
        """Handle a peer's rejection. Return a reason if this node must stop."""
        folder = self._network.folder(self._config.node_id)
        is_expected = self._member_tracker.expects_own_folder(folder, joins=self._config.join)
        if event.reason == IN_DOUBT or (event.reason == "other_folder" and is_expected):
            self._record_rejection(event.peer)
            log_folder_mismatch(self._counters, event.peer)
        elif event.reason == OTHER_INCARNATION:
            self._other_incarnation_peers.add(event.peer)
            log_refusal(self._counters, OTHER_INCARNATION, event.peer)
            if self._member_tracker.is_majority(self._other_incarnation_peers):
                return OLD_INCARNATION_MESSAGE.format(
                    " and ".join(sorted(self._other_incarnation_peers))
                )
        elif event.reason in FATAL_MESSAGES:
            return FATAL_MESSAGES[event.reason].format(event.peer)
        return None

    def is_other_cluster(self, peer: str) -> bool:
        """Return whether the last node that answered at this address was of another cluster."""
        refusal = self._counters.refusals.get(peer)
        return peer in self._other_incarnation_peers or refusal in ("other_cluster", COPIED_FOLDER)

    def on_connected(self, peer: str) -> None:
        self._other_incarnation_peers.discard(peer)

    def _record_rejection(self, peer: str) -> None:
        now_s = now()
        if not self._rejecting_peers():
            self._rejected_since = now_s
        self._rejected_at[peer] = now_s

    def _rejecting_peers(self) -> set[str]:
        """Return the peers that rejected this node recently and have not responded since."""
        cutoff = now() - REJECTION_VALID_S
        return {
            peer
            for peer in self._member_tracker.others
            if max(cutoff, self._engine.last_response_at(peer))
            < self._rejected_at.get(peer, cutoff)
        }

    def transfer_target(self) -> str | None:
        """Return a peer to take over leadership because other peers reject this leader's data
        folder, or None. A peer is returned at most every 5 s.
        """
        now_s = now()
        is_due = self._engine.is_leader and now_s - self._transferred_at > TRANSFER_INTERVAL_S
        if (
            not is_due
            or not (rejecting := self._rejecting_peers())
            or now_s - self._rejected_since < TRANSFER_AFTER_S
        ):
            return None
        contact_cutoff = now_s - self._config.election_min_ms / 1000
        candidates = [
            peer
            for peer in self._member_tracker.voters
            if peer not in rejecting
            and self._network.epoch(peer)
            and self._engine.last_response_at(peer) > contact_cutoff
        ]
        if not candidates:
            return None
        self._transferred_at = now_s
        return max(candidates, key=lambda peer: (self.rank(peer), peer))
