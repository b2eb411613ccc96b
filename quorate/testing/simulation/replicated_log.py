"""A stand-in for Raft: one totally ordered log, its leader, and the entries that survive a
failover.

It has Raft's guarantees and none of its messages. A committed entry stays, and a new leader has all
committed entries. Any prefix of the old leader's uncommitted tail may survive. A deposed leader
commits nothing. Consensus itself is tested elsewhere, on the real code.
"""

import asyncio
from dataclasses import dataclass
from random import Random

from cluster.consensus import ProposalCallback, ProposalOutcome, Role
lazy from quorate.testing.simulation.consensus import SimConsensus


@dataclass(slots=True, eq=False)
class SimProposal:
    """A proposed log entry that is still in flight. `reachable` is true if a follower may already
    hold the entry."""

    entry: bytes
    callback: ProposalCallback | None
    started_s: float
    reachable: bool
    index: int = 0
    survived: bool = False
    ended: bool = False


class SimRaftGroup:
    """The simulated Raft group of one cluster: its shared log, its members and its leader. Times
    are in seconds of virtual time."""

    def __init__(self, loop: asyncio.AbstractEventLoop, rng: Random, size: int) -> None:
        self.loop = loop
        self.rng = rng
        self.size = size
        self.entries: list[bytes] = []
        self.term = 0
        self.leader: SimConsensus | None = None
        self.members: dict[str, SimConsensus] = {}
        self.isolated: set[str] = set()
        self.stalled_until_s = 0.0  # Nothing commits before this time.
        self.refusing_until_s = 0.0  # Until then, leaders refuse some proposals.
        self.forgetting_until_s = 0.0  # Until then, leaders lose some responses.
        self.slow_disks_until_s = 0.0  # Until then, every commit is slow.
        self.slow: dict[str, float] = {}  # The extra delay of commits, by member.
        self.elections = 0
        self._commit_timer: asyncio.Handle | None = None
        self._election: asyncio.TimerHandle | None = None

    # -- who can talk ----------------------------------------------------------------------------

    def connected(self) -> list[SimConsensus]:
        return [
            member
            for node_id, member in sorted(self.members.items())
            if member.alive and node_id not in self.isolated
        ]

    def has_quorum(self) -> bool:
        return len(self.connected()) * 2 > self.size

    def is_effective(self, member: SimConsensus) -> bool:
        """Returns whether the entries that this member appends can commit."""
        return (
            self.leader is member
            and member.alive
            and member.role is Role.LEADER
            and member.node_id not in self.isolated
            and self.has_quorum()
        )

    # -- committing ------------------------------------------------------------------------------

    def appended(self, member: SimConsensus) -> None:
        """Schedules a commit of the entries that `member` has appended."""
        if self._commit_timer is None and member.tail and self.is_effective(member):
            self._commit_timer = self.loop.call_later(self._latency_s(), self._commit)

    def _latency_s(self) -> float:
        wait_s = max(self.stalled_until_s - self.loop.time(), 0.0)
        if self.loop.time() < self.slow_disks_until_s:
            return wait_s + self.rng.uniform(0.05, 0.6)
        typical_s = self.rng.uniform(0.0005, 0.006)
        return wait_s + (typical_s if self.rng.random() < 0.97 else self.rng.uniform(0.01, 0.2))

    def _commit(self) -> None:
        self._commit_timer = None
        leader = self.leader
        if leader is None or not leader.tail or not self.is_effective(leader):
            return
        if self.loop.time() < self.stalled_until_s:
            self.appended(leader)
            return
        for _ in range(self.rng.randint(1, len(leader.tail))):
            proposal = leader.tail.popleft()
            self.entries.append(proposal.entry)
            proposal.index = len(self.entries)
            if proposal.callback is not None:
                leader.awaiting.append(proposal)
        for member in self.connected():
            member.learn(self._replication_delay_s(member))
        self.appended(leader)

    def _replication_delay_s(self, member: SimConsensus) -> float:
        typical_s = self.rng.uniform(0.0, 0.002 if member is self.leader else 0.015)
        return typical_s + (self.slow.get(member.node_id, 0.0) if member is not self.leader else 0)

    # -- elections -------------------------------------------------------------------------------

    def want_election(self, within_s: tuple[float, float] = (0.1, 0.8)) -> None:
        if self._election is None:
            self._election = self.loop.call_later(self.rng.uniform(*within_s), self._elect, None)

    def elect(self, target: str | None) -> bool:
        """Replaces the leader now with `target`, or with any member. Returns whether that
        succeeded."""
        if self._election is not None:
            self._election.cancel()
        return self._elect(target)

    def _elect(self, target: str | None) -> bool:
        self._election = None
        candidates = self.connected()
        if len(candidates) * 2 <= self.size:
            self.want_election((0.2, 0.6))
            return False
        if target is not None:
            candidates = [member for member in candidates if member.node_id == target]
        elif self.leader is not None and self.is_effective(self.leader):
            return False  # The partition healed before an election began.
        if not candidates:
            return False
        winner = self.rng.choice(candidates)
        survivors = self._survivors()
        old_leader, self.leader = self.leader, winner
        self.term += self.rng.randint(1, 2)
        self.elections += 1
        if old_leader is not None and old_leader is not winner and old_leader.alive:
            old_leader.deposed = True
            if old_leader.node_id not in self.isolated:
                old_leader.announce_leader(self.rng.uniform(0.0, 0.05))
        winner.lead(self.term, survivors)
        for member in self.connected():
            if member not in (winner, old_leader):
                member.announce_leader(self.rng.uniform(0.0, 0.05))
        return True

    def _survivors(self) -> list[bytes]:
        """Chooses the prefix of the old leader's uncommitted tail that the new leader has."""
        if self.leader is None:
            return []
        replicated = []
        for proposal in self.leader.tail:
            if not proposal.reachable:
                break
            replicated.append(proposal)
        survivors = replicated[: self.rng.randint(0, len(replicated))]
        for proposal in survivors:
            proposal.survived = True
        return [proposal.entry for proposal in survivors]

    # -- faults ----------------------------------------------------------------------------------

    def isolate(self, node_id: str) -> None:
        """Partitions one member from the other members."""
        self.isolated.add(node_id)
        member = self.members[node_id]
        if self.leader is member:
            self.want_election((0.3, 1.2))
        if member.alive:
            member.lost_quorum(self.rng.uniform(0.5, 3.0))
        self._check_quorum()

    def heal(self, node_id: str) -> None:
        self.isolated.discard(node_id)
        leader = self.leader
        for member in self.connected():
            member.announce_leader(self.rng.uniform(0.0, 0.1))
            member.learn(self.rng.uniform(0.0, 0.2))
        if leader is None or not self.is_effective(leader):
            self.want_election()
        else:
            self.appended(leader)

    def clear_faults(self) -> None:
        """Ends all injected delays, refusals and lost responses."""
        self.stalled_until_s = self.refusing_until_s = self.forgetting_until_s = 0.0
        self.slow_disks_until_s = 0.0
        self.slow.clear()
        if self._commit_timer is not None:
            self._commit_timer.cancel()
            self._commit_timer = None
        if self.leader is not None:
            self.appended(self.leader)

    def died(self, member: SimConsensus) -> None:
        if self.leader is member:
            self.want_election()
        self._check_quorum()

    def _check_quorum(self) -> None:
        leader = self.leader
        if leader is not None and leader.alive and not self.has_quorum():
            leader.lost_quorum(self.rng.uniform(0.5, 3.0))


def deposed_leader_outcome(rng: Random, proposal: SimProposal) -> ProposalOutcome:
    """Returns the outcome of a deposed leader's proposal. It is REFUSED only if the entry is
    provably in no log."""
    provable = not proposal.index and not proposal.survived and not proposal.reachable
    return ProposalOutcome.REFUSED if provable and rng.random() < 0.5 else ProposalOutcome.UNKNOWN
