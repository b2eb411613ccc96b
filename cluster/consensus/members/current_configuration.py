"""Tracks the Raft configuration in effect on this node, which is the newest one in its log.

An append may add a configuration, a truncation may revert it, and a snapshot replaces all of them.
All code that counts members asks the `Roster`, so no component holds a stale list.
"""

from __future__ import annotations

from collections.abc import Callable

from cluster.consensus.safety_guards import majority

from .incarnation import OTHER_INCARNATION, UNNAMED, are_different_incarnations
from .member_list import MemberList
from .refused_connection_messages import IN_DOUBT


class Roster:
    """The current membership and values derived from it. `voters` and `others` are sorted and
    exclude this node."""

    def __init__(self, node_id: str, base: MemberList, base_index: int) -> None:
        self._node_id = node_id
        self._log = [(base_index, base)]  # Oldest first; the first is never reverted.
        self.incarnation = ""  # The incarnation id, once it is known to be committed.
        self._is_unnamed = False
        self.on_change: Callable[[], None] = lambda: None
        self._derive()

    def _derive(self) -> None:
        self.index, self.current = self._log[-1]
        self.incarnation = self.incarnation or self._log[0][1].incarnation
        # The incarnation id is in the log but may still be reverted.
        self.is_incarnation_uncommitted = bool(self.current.incarnation) and not self.incarnation
        self.log_incarnation = self.current.log_incarnation
        voters = self.current.voters
        self.voters = tuple(peer for peer in voters if peer != self._node_id)
        self.others = tuple(peer for peer in self.current.ids if peer != self._node_id)
        self.learners = tuple(peer for peer in self.others if peer not in self.voters)
        self.is_voter = self._node_id in voters
        # The leader still has to set the incarnation id, bind a folder or promote a member.
        self.is_unsettled = not self.current.incarnation or any(
            m.standing == "joining" or not m.folder for m in self.current.members
        )
        self.is_only_voter = voters == (self._node_id,)
        self.quorum = majority(len(voters))
        # Members of an older configuration may be needed until the newer one is committed.
        known = {peer for _, members in self._log for peer in members.ids}
        known.update(self.current.layout.possible_rivals if self.current.layout else ())
        self.links = tuple(sorted(known - {self._node_id}))

    def is_majority(self, peers: set[str] | frozenset[str]) -> bool:
        """Return whether `peers` is a majority of the voters. This node counts only if it is
        listed."""
        return len(peers & set(self.current.voters)) >= self.quorum

    def at(self, index: int) -> MemberList:
        """Return the configuration as of an applied entry."""
        return next(members for at, members in reversed(self._log) if at <= index)

    @property
    def reported_incarnation(self) -> str:
        """The incarnation id that this node reports to its peers."""
        return self.incarnation or (UNNAMED if self._is_unnamed else "")

    def refusal(
        self, applied: int, node_id: str, folder: str, incarnation: str | None = None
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
        settled = self.at(applied).refusal(node_id, folder)
        if settled == "removed":
            return settled
        if self.current.find(node_id) is None:  # Its removal may still be reverted.
            return IN_DOUBT if settled else ""
        latest = self.current.refusal(node_id, folder)
        if latest in ("", settled):
            return latest
        return IN_DOUBT

    def is_foreign(self, log_incarnation: str | None) -> bool:
        """Return whether a log belongs to another incarnation, so that its node cannot lead this
        one."""
        return bool(self.incarnation) and log_incarnation not in (None, UNNAMED, self.incarnation)

    def expects_this(self, folder: str, *, joins: bool) -> bool:
        """Return whether this node has been, or is waiting to be, added with this folder.

        If so, a peer that rejects the folder is behind. A joining node always counts, because its
        state may date from before it was added. A binding under an uncommitted incarnation id does
        not count.
        """
        own = self.current.find(self._node_id)
        return joins or (
            own is not None and own.folder == folder and not self.is_incarnation_uncommitted
        )

    # The log moves --------------------------------------------------------------------------

    def recovered(self) -> None:
        """Finish start-up, after all configurations in the journal have been replayed."""
        self._is_unnamed = any(
            members.epoch and not members.incarnation for _, members in self._log
        )

    def appended(self, index: int, members: MemberList) -> None:
        if self.is_incarnation_uncommitted:
            self.incarnation = self.current.incarnation
        self._log.append((index, members.inherit_incarnation(self.current)))
        self._changed()

    def mark_incarnation_committed(self) -> None:
        """Mark the incarnation id as committed, as shown by a later entry or the leader's commit
        index."""
        self.incarnation = self.current.incarnation
        self._changed()

    def cut_from(self, first: int) -> None:
        """Revert the configurations at index `first` and later, after a log truncation."""
        kept = [self._log[0], *(entry for entry in self._log[1:] if entry[0] < first)]
        if len(kept) < len(self._log):
            self._log = kept
            self._changed()

    def settled(self, index: int) -> None:
        """Drop the configurations that were superseded at or before the applied `index`."""
        if len(self._log) > 1 and self._log[1][0] <= index:
            newest = max(position for position, (at, _) in enumerate(self._log) if at <= index)
            del self._log[:newest]
            self._changed()

    def restored(self, index: int, members: MemberList, *, keep_later: bool) -> None:
        """Adopt the configuration of a snapshot at `index`, and optionally keep later ones."""
        later = [entry for entry in self._log if entry[0] > index] if keep_later else []
        self._log = [(index, members.inherit_incarnation(self.current)), *later]
        self._changed()

    def _changed(self) -> None:
        self._derive()
        self.on_change()
