"""The leader's rules for membership changes: one at a time, and catch up before voting.

A change is refused until the previous change and an entry of the leader's own term are committed.
Without the second condition, two leaders could each commit a configuration that the other does not
know (Ongaro on raft-dev, 2015). A new member votes only after its log has caught up, so a quorum
never waits for a state transfer. See docs/understand/decisions.md.
"""

import logging
from collections.abc import Callable

from cluster.consensus.component_dependencies import RaftComponent, RaftDependencies
from cluster.consensus.public_types import (
    FatalError,
    MembershipError,
    ProposalCallback,
    ProposalOutcome,
)
from cluster.consensus.pysyncobj_patches import now
from cluster.consensus.replication.proposals import Proposals
from cluster.consensus.replication.replicator import Replicator

from .incarnation import UNNAMED_INCARNATION, is_incarnation_id, new_incarnation_id
from .member_list import (
    MemberList,
    VoterStatus,
    config_entry,
    is_single_step,
    with_bound_folders,
    with_member,
    with_voter,
    without_member,
)

logger = logging.getLogger("quorate.consensus.membership")

CAUGHT_UP_ENTRIES = 256  # a member that is so close to the end of the log will not delay a commit
RECENT_CONTACT_S = 1.0
CAUGHT_UP_S = 1.0  # A distant member is always a round trip behind, which may be many entries.


class MembershipChanger(RaftComponent):
    """Makes membership changes on the leader. `may_change()` says whether this node is a ready
    leader that accepts proposals."""

    def __init__(
        self,
        dependencies: RaftDependencies,
        proposals: Proposals,
        replicator: Replicator,
        may_change: Callable[[], bool],
    ) -> None:
        super().__init__(dependencies)
        self._proposals = proposals
        self._replicator = replicator
        self._may_change = may_change
        self.lag_s: Callable[[str], float] = lambda peer: 0.0

    # On request ----------------------------------------------------------------------------

    def add(self, node_id: str, standing: VoterStatus, callback: ProposalCallback) -> None:
        """Start adding a member; `callback` gets the outcome. Raises MembershipError if it cannot
        start."""
        self.check_ready()
        new_members = with_member(self._member_tracker.current, node_id, standing)
        for member in self._member_tracker.current.members:
            if member.standing == "joining":
                raise MembershipError(
                    "change_pending",
                    f"only one member can be added at a time, and {member.id} is joining; "
                    "wait for it or remove it first",
                )
        self._append_configuration(new_members, callback)

    def remove(self, node_id: str, callback: ProposalCallback) -> None:
        self.check_ready()
        new_members = without_member(self._member_tracker.current, node_id)
        if node_id == self._config.node_id:
            raise MembershipError(
                "is_leader", f"{node_id} is the leader; hand leadership over before it is removed"
            )
        self._check_quorum(new_members)
        self._append_configuration(new_members, callback)

    def change(self, new_members: MemberList, callback: ProposalCallback) -> None:
        """Start a change of the configuration that neither adds nor removes a member, such as a
        demotion. Raises MembershipError if it cannot start."""
        self.check_ready()
        self._check_quorum(new_members)
        self._append_configuration(new_members, callback)

    # By itself -----------------------------------------------------------------------------

    def make_automatic_change(self) -> None:
        """Make the next automatic change: set the incarnation id, bind data folders or promote a
        member that has caught up. Called in every run."""
        member_tracker = self._member_tracker
        if (
            not member_tracker.needs_automatic_change
            or not self._may_change()
            or self._is_changing()
        ):
            return
        folders, incarnation = self._folders_to_bind(), self._choose_incarnation()
        if folders or incarnation != member_tracker.current.incarnation:
            self._append_configuration(
                with_bound_folders(member_tracker.current, folders, incarnation), _ignore
            )
            return
        for member in member_tracker.current.members:
            if member.standing == "joining" and self.has_caught_up(member.id):
                logger.info("the new member %s has caught up and votes from now on", member.id)
                self._append_configuration(with_voter(member_tracker.current, member.id), _ignore)
                return

    @property
    def is_incarnation_pending(self) -> bool:
        """True until the incarnation id is committed. No proposal may enter the log before that."""
        return not self._member_tracker.incarnation and bool(
            self._network.folder(self._config.node_id)
        )

    def _choose_incarnation(self) -> str:
        """Choose the incarnation id. The first leader of a new cluster generates it and never
        adopts a peer's. A leader whose state comes from an earlier release takes the id that a peer
        reports, or else derives it from the folder ids."""
        current_id = self._member_tracker.current.incarnation
        if current_id or not self.is_incarnation_pending:
            return current_id
        if self._member_tracker.log_incarnation != UNNAMED_INCARNATION:
            return new_incarnation_id()
        reported = (self._network.incarnation_of(peer) for peer in self._member_tracker.others)
        peer_id = next(
            (
                incarnation
                for incarnation in reported
                if incarnation and is_incarnation_id(incarnation)
            ),
            None,
        )
        return (
            peer_id or self._member_tracker.current.incarnation_from_folders or new_incarnation_id()
        )

    def _folders_to_bind(self) -> dict[str, str]:
        """Return the data folder ids to record for members that have none in the configuration yet.
        Only members that have acknowledged entries count: a silent connection may belong to an
        earlier process whose folder has since been emptied.
        """
        folders = {}
        for member in self._member_tracker.current.members:
            is_responsive = (
                member.id == self._config.node_id or self._replicator.match_index(member.id) > 0
            )
            if not member.folder and is_responsive and (folder := self._network.folder(member.id)):
                folders[member.id] = folder
        return folders

    def has_caught_up(self, peer: str) -> bool:
        if not self._guards.on("a7_catch_up"):
            return True
        acked = self._replicator.match_index(peer)
        if not acked or self.unavailable_reason(peer):
            return False
        if self._journal.last_index - acked <= CAUGHT_UP_ENTRIES:
            return True
        is_lag_measured = "region" in self._config.meta and acked >= self._engine.noop_index()
        return is_lag_measured and 0 < self.lag_s(peer) < CAUGHT_UP_S

    def unavailable_reason(self, peer: str) -> str:
        """Return why a member takes no entries at the moment, or ""."""
        if not self._network.epoch(peer):
            return "is not connected"
        if self._replicator.lacks_space(peer):
            return "has a full disk"
        return (
            "does not answer"
            if now() - self._engine.last_response_at(peer) > RECENT_CONTACT_S
            else ""
        )

    # Steps ---------------------------------------------------------------------------------

    def _is_changing(self) -> bool:
        """Return whether a change must wait: the last one is uncommitted, or a commit is pending.
        Entries must be committed under the configuration by which they were counted."""
        if self._replicator.is_commit_due():
            return True
        if not self._guards.on("a7_one_change"):
            return False
        return self._member_tracker.index > self._engine.commit_index

    def check_ready(self) -> None:
        if not self._engine.is_leader:
            raise MembershipError(
                "not_leader", "only the leader changes the members, and this node is not the leader"
            )
        if not self._may_change():
            raise MembershipError(
                "change_pending",
                "leadership is being taken over or handed over; try again",
                is_brief=True,
            )
        if self._is_changing():
            raise MembershipError(
                "change_pending",
                "the last change of members is not committed yet; try again",
                is_brief=True,
            )

    def _check_quorum(self, new_members: MemberList) -> None:
        """Refuse a change that leaves no reachable majority, as the cluster would lose its
        leader."""
        voters = new_members.voters
        alive = [
            voter for voter in voters if voter == self._config.node_id or self._network.epoch(voter)
        ]
        if len(alive) * 2 <= len(voters):
            missing = ", ".join(voter for voter in voters if voter not in alive)
            raise MembershipError(
                "no_majority",
                "the members were not changed, because a majority of the resulting voters would "
                f"not be reachable: {missing} cannot be reached. Start or remove the unreachable "
                "members first",
            )

    def _append_configuration(self, members: MemberList, callback: ProposalCallback) -> None:
        before = self._member_tracker.current
        if not is_single_step(before, members) or self._config.node_id not in members.voters:
            raise FatalError(
                f"internal error: the leader attempted an unsafe change of members: {before} to "
                f"{members}"
            )
        index = self._engine.append(config_entry(members))
        self._proposals.track_configuration(index, self._engine.term, callback)
        self._counters.member_changes += 1
        logger.info(
            "the cluster's membership has changed to version %d at entry %d: %s",
            members.epoch,
            index,
            members.members,
        )


def _ignore(outcome: ProposalOutcome, result: object) -> None:
    """Ignore the outcome of an automatic change, which is retried if it was lost."""
