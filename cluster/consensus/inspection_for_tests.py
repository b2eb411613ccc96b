"""Exposes a running node's Raft state to simulations and tests.

It uses Raft's terms and hides pysyncobj, so that invariant checks do not depend on the engine.
"""

from dataclasses import dataclass

from .log.journal import Journal
from .log.recovery import RaftEntry
from .public_types import Role
from .raft_node import Consensus
from .raft_protocol import RaftCore

# (term, vote, role, commit, applied, last index, log generation, durable generation)
StateKey = tuple[int, str | None, Role, int, int, int, int, int]


@dataclass(frozen=True)
class RaftProbe:
    """A read-only view of one node's Raft state. It is valid once `Consensus.start()` has
    returned."""

    core: RaftCore
    journal: Journal

    @staticmethod
    def of_node(consensus: Consensus) -> RaftProbe | None:
        """Return a probe for the node, or None before it has recovered from disk."""
        core = consensus._core
        return None if core is None else RaftProbe(core, core.journal)

    def state_key(self) -> StateKey:
        """Return a tuple that changes whenever any other value of this probe may have changed."""
        engine, journal = self.core.engine, self.journal
        return (
            engine.term,
            journal.getVotedForNodeId(),
            engine.role(),
            engine.commit_index,
            engine.applied_index,
            journal.last_index,
            journal.generation,
            journal.durable_generation,
        )

    # The log -------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        """The index just before the first entry that is held in memory."""
        return self.journal.first_index

    @property
    def last_index(self) -> int:
        return self.journal.last_index

    @property
    def durable_index(self) -> int:
        """The last index that would survive a power loss now."""
        return self.journal.durable_index

    @property
    def vote_generation(self) -> int:
        """The sequence number of the last journal change to the term or vote. Both are on disk once
        the journal's `durable_generation` has reached it.
        """
        return self.journal.hard_state_generation

    @property
    def durable_generation(self) -> int:
        return self.journal.durable_generation

    def term_at(self, index: int) -> int | None:
        return self.journal.term_at(index)

    def entry_at(self, index: int) -> RaftEntry:
        """Return the entry as (bytes, index, term). The bytes begin with the kind of the entry."""
        return self.journal.entry_at(index)

    @property
    def awaits_install(self) -> bool:
        """True if this leader assumes that a silent follower is alive and installing a snapshot."""
        return self.core.replicator.awaits_install()

    # Members -------------------------------------------------------------------------------

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters in the newest configuration in this node's log."""
        return self.core.member_tracker.current.voters

    @property
    def members(self) -> tuple[str, ...]:
        return self.core.member_tracker.current.ids

    def folder_of(self, node_id: str) -> str | None:
        """Return a member's data folder id, "" if it is not bound yet, or None for a non-member."""
        member = self.core.member_tracker.current.find(node_id)
        return None if member is None else member.folder

    @property
    def members_are_durable(self) -> bool:
        """True if the current configuration would survive a power loss now."""
        return self.core.member_tracker.index <= self.journal.durable_index

    # A leader ------------------------------------------------------------------------------

    def match_index(self, peer: str) -> int:
        """Return the peer's match index, which may be ahead of the leader's own disk."""
        return self.core.replicator.match_index(peer)

    @property
    def entries_sent(self) -> int:
        """The number of entries sent to all followers, including resends."""
        return self.core.counters.entries_sent

    @property
    def leader_contact_at(self) -> float:
        """When the last valid message from a leader was handled, on this node's clock."""
        return self.core.election.last_contact_at

    @property
    def granted_pre_vote(self) -> tuple[str, int]:
        """The candidate and term of the last granted pre-vote. The reply may still await the
        disk."""
        return self.core.election.granted_pre_vote

    @property
    def waiting(self) -> int:
        """The number of pending proposals."""
        return len(self.core.proposals)

    @property
    def is_halted(self) -> bool:
        """True if the node has stopped permanently."""
        return self.core.halted

    # Trouble -------------------------------------------------------------------------------

    def errors(self) -> dict[str, int]:
        """Return the error counters, which stay at zero while members and disks work correctly."""
        return dict(self.core.counters.errors)
