"""Handles peers that reject this node because of its data folder or its cluster incarnation.

Either the peer is right and this node must stop, or the peer missed the entries that replaced a
lost folder with this one. Such a peer (a "doubter") accepts no entries from this node. If this
node is the leader, it transfers leadership so that the peer can catch up.

Two incarnations of a cluster reject each other. The one with a majority of the members
continues.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, Shared
from cluster.consensus.network.mesh import Refused
from cluster.consensus.pysyncobj_patches import now

from .incarnation import OTHER_INCARNATION
from .refused_connection_messages import ENDS, IN_DOUBT, LEFT_OVER, report, report_known_otherwise

DOUBT_HOLDS_S = 3.0  # How long a rejection counts. Peers redial at least this often.
# A peer may reject this node just before it receives the entry, so wait a little.
GIVE_WAY_AFTER_S = 0.5
GIVE_WAY_AGAIN_S = 5.0


class PeerRejections(RaftComponent):
    """Tracks the peers that reject this node's data folder or incarnation."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._rejected_at: dict[str, float] = {}  # When each peer last rejected this node's folder.
        self._other_incarnation: set[str] = set()  # Members whose data is of another incarnation.
        self._since = 0.0
        self._gave_way_at = -GIVE_WAY_AGAIN_S
        self.acked: Callable[[str], int] = lambda peer: 0  # Returns a follower's match index.

    def on_refused(self, event: Refused) -> str | None:
        """Handle a peer's rejection. Return a reason if this node must stop."""
        folder = self._network.folder(self._config.node_id)
        is_expected = self._roster.expects_this(folder, joins=self._config.join)
        if event.reason == IN_DOUBT or (event.reason == "other_folder" and is_expected):
            self._note(event.peer)
            report_known_otherwise(self._counters, event.peer)
        elif event.reason == OTHER_INCARNATION:
            self._other_incarnation.add(event.peer)
            report(self._counters, OTHER_INCARNATION, event.peer)
            if self._roster.is_majority(self._other_incarnation):
                return LEFT_OVER.format(" and ".join(sorted(self._other_incarnation)))
        elif event.reason in ENDS:
            return ENDS[event.reason].format(event.peer)
        return None

    def on_connected(self, peer: str) -> None:
        self._other_incarnation.discard(peer)

    def _note(self, peer: str) -> None:
        at = now()
        if not self._rejecting_peers():
            self._since = at
        self._rejected_at[peer] = at

    def _rejecting_peers(self) -> set[str]:
        """Return the peers that rejected this node recently and have not responded since."""
        since = now() - DOUBT_HOLDS_S
        return {
            peer
            for peer in self._roster.others
            if max(since, self._engine.last_response_at(peer)) < self._rejected_at.get(peer, since)
        }

    def successor(self) -> str | None:
        """Return a peer to take over leadership because other peers reject this leader's data
        folder, or None. A peer is returned at most every 5 s.
        """
        at = now()
        is_due = self._engine.is_leader and at - self._gave_way_at > GIVE_WAY_AGAIN_S
        if (
            not is_due
            or not (rejecting := self._rejecting_peers())
            or at - self._since < GIVE_WAY_AFTER_S
        ):
            return None
        lately = at - self._config.election_min_ms / 1000
        candidates = [
            peer
            for peer in self._roster.voters
            if peer not in rejecting
            and self._network.epoch(peer)
            and self._engine.last_response_at(peer) > lately
        ]
        if not candidates:
            return None
        self._gave_way_at = at
        return max(candidates, key=lambda peer: (self.acked(peer), peer))
