"""Tracks the Raft configuration in effect on this node, which is the newest one in its log.

An append may add a configuration, a truncation may revert it, and a snapshot replaces all of them.
All code that counts members asks the `MemberTracker`, so no component holds a stale list.
"""

from collections.abc import Callable

from cluster.consensus.pysyncobj_safety_guards import majority

from .incarnation import OTHER_INCARNATION, UNNAMED_INCARNATION, are_different_incarnations
from .member_list import MemberList
from .refused_connection_messages import IN_DOUBT


class MemberTracker:
    """The current membership and values derived from it. `voters` and `others` are sorted and
    exclude this node."""

    def __init__(self, node_id: str, base: MemberList, base_index: int) -> None:
        self._node_id = node_id
        self._configurations = [(base_index, base)]  # Oldest first; the first is never reverted.
        self.incarnation = ""  # The incarnation id, once it is known to be committed.
        self._predates_incarnations = False
        self.on_change: Callable[[], None] = lambda: None
        self._derive()

    def _derive(self) -> None:
        self.index, self.current = self._configurations[-1]
        self.incarnation = self.incarnation or self._configurations[0][1].incarnation
        # The incarnation id is in the log but may still be reverted.
        self.is_incarnation_uncommitted = bool(self.current.incarnation) and not self.incarnation
        self.log_incarnation = self.current.log_incarnation
        voters = self.current.voters
        self.voters = tuple(peer for peer in voters if peer != self._node_id)
        self.others = tuple(peer for peer in self.current.ids if peer != self._node_id)
        self.learners = tuple(peer for peer in self.others if peer not in self.voters)
        self.is_voter = self._node_id in voters
        # The leader still has to set the incarnation id, bind a folder or promote a member.
        self.needs_automatic_change = not self.current.incarnation or any(
            m.standing == "joining" or not m.folder for m in self.current.members
        )
        self.is_only_voter = voters == (self._node_id,)
        self.quorum = majority(len(voters))
        # Members of an older configuration may be needed until the newer one is committed.
        peer_ids = {peer for _, members in self._configurations for peer in members.ids}
        peer_ids.update(self.current.layout.possible_rivals if self.current.layout else ())
        self.peers_to_connect = tuple(sorted(peer_ids - {self._node_id}))

    def is_majority(self, peers: set[str] | frozenset[str]) -> bool:
        """Return whether `peers` is a majority of the voters. This node counts only if it is
        listed."""
        return len(peers & set(self.current.voters)) >= self.quorum

    def at(self, index: int) -> MemberList:
        """Return the configuration as of an applied entry."""
        return next(
            members
            for entry_index, members in reversed(self._configurations)
            if entry_index <= index
        )

    @property
    def reported_incarnation(self) -> str:
        """The incarnation id that this node reports to its peers."""
        return self.incarnation or (UNNAMED_INCARNATION if self._predates_incarnations else "")

    def refusal(
        self, applied_index: int, node_id: str, folder: str, incarnation: str | None = None
    ) -> str:
        """Return the reason to reject a peer with this data folder and incarnation, or "".

        A folder binding takes effect when it is appended, like the rest of a configuration. A node
        that has just started has applied nothing, and still must not count a wiped disk. Only an
        applied binding gives a final rejection; otherwise the result is IN_DOUBT and the peer
        retries.
        """
        if are_different_incarnations(
            self.incarnation, incarnation, is_bound=self.current.has_bound(node_id, folder)
        ):
            return OTHER_INCARNATION
        applied_refusal = self.at(applied_index).refusal(node_id, folder)
        if applied_refusal == "removed":
            return applied_refusal
        if self.current.find(node_id) is None:  # Its removal may still be reverted.
            return IN_DOUBT if applied_refusal else ""
        latest_refusal = self.current.refusal(node_id, folder)
        if latest_refusal in ("", applied_refusal):
            return latest_refusal
        return IN_DOUBT

    def is_copy(self, node_id: str, folder: str, own_folder: str) -> bool:
        """Return whether a peer runs on a copy of another member's data folder.

        Only a configuration that includes this node can tell. In an older configuration, the
        cluster's first node may still have the address that it had before a move.
        """
        is_included = self.current.has_bound(self._node_id, own_folder)
        return is_included and self.current.is_bound_to_another(node_id, folder)

    def is_other_incarnation(self, log_incarnation: str | None) -> bool:
        """Return whether a log belongs to another incarnation, so that its node cannot lead this
        one."""
        return bool(self.incarnation) and log_incarnation not in (
            None,
            UNNAMED_INCARNATION,
            self.incarnation,
        )

    def expects_own_folder(self, folder: str, *, joins: bool) -> bool:
        """Return whether this node has been, or is waiting to be, added with this folder.

        If so, a peer that rejects the folder is behind. A joining node always counts, because its
        state may date from before it was added. A binding under an uncommitted incarnation id does
        not count.
        """
        member = self.current.find(self._node_id)
        return joins or (
            member is not None and member.folder == folder and not self.is_incarnation_uncommitted
        )

    # The log moves --------------------------------------------------------------------------

    def finish_recovery(self) -> None:
        """Finish start-up, after all configurations in the journal have been replayed."""
        self._predates_incarnations = any(
            members.epoch and not members.incarnation for _, members in self._configurations
        )

    def on_appended(self, index: int, members: MemberList) -> None:
        if self.is_incarnation_uncommitted:
            self.incarnation = self.current.incarnation
        self._configurations.append((index, members.inherit_incarnation(self.current)))
        self._changed()

    def mark_incarnation_committed(self) -> None:
        """Mark the incarnation id as committed, as shown by a later entry or the leader's commit
        index."""
        self.incarnation = self.current.incarnation
        self._changed()

    def truncate_from(self, first: int) -> None:
        """Revert the configurations at index `first` and later, after a log truncation."""
        remaining = [
            self._configurations[0],
            *(entry for entry in self._configurations[1:] if entry[0] < first),
        ]
        if len(remaining) < len(self._configurations):
            self._configurations = remaining
            self._changed()

    def drop_superseded(self, index: int) -> None:
        """Drop the configurations that were superseded at or before the applied `index`."""
        if len(self._configurations) > 1 and self._configurations[1][0] <= index:
            newest = max(
                position
                for position, (entry_index, _) in enumerate(self._configurations)
                if entry_index <= index
            )
            del self._configurations[:newest]
            self._changed()

    def restored(self, index: int, members: MemberList, *, keep_later: bool) -> None:
        """Adopt the configuration of a snapshot at `index`, and optionally keep later ones."""
        later = [entry for entry in self._configurations if entry[0] > index] if keep_later else []
        self._configurations = [(index, members.inherit_incarnation(self.current)), *later]
        self._changed()

    def _changed(self) -> None:
        self._derive()
        self.on_change()
