"""Proves that this node was still the leader while it computed a response.

A deposed leader may not know yet that it was deposed. The result of a committed entry is valid on
any node, but a read of the local state, such as "there is no such schedule", may be stale.
"""

from cluster.actors.errors import NotLeader, OutcomeUnknown
from cluster.actors.proposals.proposer import Proposer
from cluster.raft_state import RaftState

CONFIRM_MS = 2_000  # Much longer than an election. A timeout means that there is no majority.


class LeadershipProof:
    """Makes reads of the local state linearizable.

    Create the proof before reading. Once `is_proven` is True, the reads were at least as new as the
    proof's creation, because this node led in the same term before and after them.
    """

    __slots__ = ("_batches_at_start", "_epoch", "_is_proven", "_proposer", "_raft")

    def __init__(self, raft: RaftState, proposer: Proposer) -> None:
        """Start the proof. Raises NotLeader on a follower."""
        if not raft.is_leader:
            raise NotLeader(raft.leader_http)
        self._raft = raft
        self._proposer = proposer
        self._epoch = raft.epoch
        self._batches_at_start = proposer.batches_total
        self._is_proven = False

    @property
    def is_proven(self) -> bool:
        """Whether leadership is proven. Committing an entry that was proposed after the proof began
        is enough, so writes need no extra round trip."""
        return self._is_proven or (self._has_committed and self._raft.epoch == self._epoch)

    @property
    def has_committed_in_epoch(self) -> bool:
        """Whether this node committed an entry after the proof began and in the same epoch, even if
        it no longer leads. Its replicated state then had every write acknowledged before the proof
        began, but what only a leader keeps in memory may be gone."""
        return self._has_committed and self._proposer.committed_epoch == self._epoch

    @property
    def _has_committed(self) -> bool:
        return self._proposer.committed_batch > self._batches_at_start

    def mark_proven(self) -> None:
        """Mark leadership as proven, because the consensus layer itself carried out the request."""
        self._is_proven = True

    async def confirm(self) -> None:
        """Confirm leadership with a majority, unless it is already proven.

        Raises NotLeader, or ReadError after CONFIRM_MS. Raises OutcomeUnknown if this node was
        re-elected meanwhile and has committed an entry, which may have held the request's
        command.
        """
        if self.is_proven:
            return
        if self._has_committed:
            raise OutcomeUnknown
        await self._raft.read_index(CONFIRM_MS)
        if not self._raft.is_leader or self._raft.epoch != self._epoch:
            raise NotLeader(self._raft.leader_http)
        self._is_proven = True
