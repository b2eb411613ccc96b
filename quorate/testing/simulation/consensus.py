"""One member's view of the simulated log, behind the interface of `cluster.consensus`."""

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable

from cluster.consensus import (
    ConsensusConfig,
    PeerStatus,
    ProposalCallback,
    ProposalOutcome,
    ReadError,
    ReadFailure,
    Role,
    TransferError,
)
from cluster.consensus.members.member_list import MemberList, initial_members
from cluster.consensus.public_types import BatchesProposals, ReplicatedMachine, RoleCallback
from quorate.testing.simulation.replicated_log import (
    SimProposal,
    SimRaftGroup,
    deposed_leader_outcome,
)

PROPOSAL_TIMEOUT_S = 10.0
EXPIRE_CHECK_S = 0.5
ROUND_TRIP_S = 0.001
TAIL_MAX = 20_000
REFUSAL_PROBABILITY = 0.5
LOST_ANSWER_PROBABILITY = 0.3

Snapshot = tuple[int, list[bytes]]


class SimConsensus:
    """A simulated Raft member, which replaces `Consensus`. Each restart of the node creates a new
    instance. All its callbacks run in `context`, so that a crash can find its tasks."""

    cluster_id = "00000000000000000000000000000000"
    folder_id = "0000000000000000"
    _core = _receiver = None  # The health checks treat None as healthy.

    def __init__(
        self,
        ledger: SimRaftGroup,
        config: ConsensusConfig,
        machine: ReplicatedMachine,
        on_role: RoleCallback,
        fail: Callable[[str], None],
    ) -> None:
        self.node_id = config.node_id
        self.context = contextvars.copy_context()
        self.role = Role.FOLLOWER
        self.term = 0
        self.leader_id: str | None = None
        self.commit_index = 0
        self.applied_index = 0
        self.alive = False
        self.deposed = False
        self.tail: deque[SimProposal] = deque()  # Appended here, and not yet committed.
        self.awaiting: deque[SimProposal] = deque()  # Committed, and not yet applied here.
        self.snapshot: Snapshot | None = None
        self._ledger = ledger
        self._config = config
        self._machine = machine
        self._batching_machine = machine if isinstance(machine, BatchesProposals) else None
        self._on_role = on_role
        self._fail = fail
        self._expiry: asyncio.TimerHandle | None = None

    # -- lifecycle -------------------------------------------------------------------------------

    async def start(self) -> None:
        """Restores the snapshot, if there is one, and joins the cluster."""
        if self.snapshot is not None:
            index, chunks = self.snapshot
            self._machine.restore(iter(chunks))
            self.applied_index = self.commit_index = index
        self.alive = True
        ledger = self._ledger
        ledger.members[self.node_id] = self
        if self.node_id not in ledger.isolated:
            self.learn(ledger.rng.uniform(0.0, 0.05))
            self.announce_leader(ledger.rng.uniform(0.0, 0.1))
        if ledger.leader is None or not ledger.is_effective(ledger.leader):
            ledger.want_election()
        else:
            ledger.appended(ledger.leader)  # This member may restore the quorum.

    async def stop(self) -> None:
        self.abort()

    def abort(self) -> None:
        """Crashes the member like kill -9: no callback runs afterwards."""
        self.alive = False
        if self._expiry is not None:
            self._expiry.cancel()
        self._ledger.died(self)

    def wake(self) -> None:
        """Does nothing, because simulated work takes no time and never has to yield."""

    def pause_applying(self, until: object) -> None:
        """Does nothing, because a simulation must not depend on the pace of a thread."""

    def _call_later(self, delay_s: float, work: Callable[..., None], *arguments: object) -> None:
        self._ledger.loop.call_later(delay_s, work, *arguments, context=self.context)

    # -- proposing -------------------------------------------------------------------------------

    def propose(self, entry: bytes, callback: ProposalCallback) -> None:
        ledger = self._ledger
        now_s = ledger.loop.time()
        refusing = now_s < ledger.refusing_until_s and ledger.rng.random() < REFUSAL_PROBABILITY
        if not self.alive:
            return
        if self.role is not Role.LEADER or len(self.tail) >= TAIL_MAX or refusing:
            self._call_later(0.0, self._call_back, callback, ProposalOutcome.REFUSED, "refused")
            return
        reachable = ledger.is_effective(self)
        proposal = SimProposal(entry, callback, now_s, reachable)
        self.tail.append(proposal)
        ledger.appended(self)
        loses_responses = now_s < ledger.forgetting_until_s
        if loses_responses and ledger.rng.random() < LOST_ANSWER_PROBABILITY:
            self._call_later(
                0.0,
                self._resolve_proposal,
                proposal,
                ProposalOutcome.UNKNOWN,
                "the answer got lost",
            )
        if self._expiry is None:
            self._expiry = ledger.loop.call_later(
                EXPIRE_CHECK_S, self._expire, context=self.context
            )

    def _expire(self) -> None:
        self._expiry = None
        if not self.alive:
            return
        limit_s = self._ledger.loop.time() - PROPOSAL_TIMEOUT_S
        for proposal in self.tail:
            if proposal.started_s < limit_s:
                self._resolve_proposal(proposal, ProposalOutcome.UNKNOWN, "timed out")
        if self.tail:
            self._expiry = self._ledger.loop.call_later(
                EXPIRE_CHECK_S, self._expire, context=self.context
            )

    def _resolve_proposal(
        self, proposal: SimProposal, outcome: ProposalOutcome, result: object
    ) -> None:
        if not proposal.ended and proposal.callback is not None:
            proposal.ended = True
            self._call_back(proposal.callback, outcome, result)

    def _call_back(
        self, callback: ProposalCallback, outcome: ProposalOutcome, result: object
    ) -> None:
        if not self.alive:
            return
        try:
            callback(outcome, result)
        except Exception as error:
            self._fail(f"a proposal's callback raised {error!r}")

    # -- applying --------------------------------------------------------------------------------

    def learn(self, delay_s: float) -> None:
        """Delivers the current commit index to this member after `delay_s`."""
        self._call_later(delay_s, self._advance, len(self._ledger.entries))

    def _advance(self, commit_index: int) -> None:
        if not self.alive or (self.node_id in self._ledger.isolated):
            return
        self.commit_index = max(self.commit_index, commit_index)
        is_all_committed = self.applied_index < self.commit_index and not self.tail
        if is_all_committed and self.role is Role.LEADER and self._batching_machine is not None:
            self._batching_machine.on_all_committed()
        applied: list[tuple[SimProposal, object]] = []
        while self.applied_index < self.commit_index:
            index = self.applied_index + 1
            result = self._machine.apply(self._ledger.entries[index - 1], index)
            self.applied_index = index
            while self.awaiting and self.awaiting[0].index <= index:
                applied.append((self.awaiting.popleft(), result))
        for proposal, result in applied:
            self._resolve_proposal(proposal, ProposalOutcome.APPLIED, result)

    def install(self, index: int, chunks: list[bytes]) -> None:
        """Replaces this lagging member's state with a leader's snapshot."""
        if self.alive and index > self.applied_index and self.role is not Role.LEADER:
            self._machine.restore(iter(chunks))
            self.snapshot = (index, chunks)
            self.applied_index = index
            self.commit_index = max(self.commit_index, index)

    # -- roles -----------------------------------------------------------------------------------

    def lead(self, term: int, inherited: list[bytes]) -> None:
        """Makes this member the leader. `inherited` holds uncommitted entries of earlier terms."""
        self._abandon_proposals(keep_tail=False)
        self.deposed = False
        self.role, self.term, self.leader_id = Role.LEADER, term, self.node_id
        now_s = self._ledger.loop.time()
        self.tail.extend(SimProposal(entry, None, now_s, True) for entry in inherited)
        self._announce_role()
        self._ledger.appended(self)
        self.learn(0.0)

    def announce_leader(self, delay_s: float) -> None:
        """Delivers the current term and leader to this member after `delay_s`."""
        self._call_later(delay_s, self._on_leader_contact)

    def _on_leader_contact(self) -> None:
        ledger = self._ledger
        leader = ledger.leader
        if not self.alive or self.node_id in ledger.isolated or leader is None or leader is self:
            return
        if self.term < ledger.term or self.leader_id != leader.node_id:
            self._follow(ledger.term, leader.node_id)

    def lost_quorum(self, believes_s: float) -> None:
        """Makes a partitioned member notice, after `believes_s`, that it has lost the quorum."""
        self._call_later(believes_s, self._check_quorum)

    def _check_quorum(self) -> None:
        cut_off = self.node_id in self._ledger.isolated or not self._ledger.has_quorum()
        if self.alive and cut_off:
            self._follow(self.term, None)
            if self._ledger.leader is self:
                self._ledger.want_election()

    def _follow(self, term: int, leader_id: str | None) -> None:
        self.role, self.term, self.leader_id = Role.FOLLOWER, term, leader_id
        # Without a successor the tail stays, because the next leader may inherit part of it.
        keep_tail = self._ledger.leader is self and not self.deposed
        if self._ledger.rng.random() < 0.5:
            self._announce_role()
            self._abandon_proposals(keep_tail)
        else:
            self._abandon_proposals(keep_tail)
            self._announce_role()

    def _abandon_proposals(self, keep_tail: bool) -> None:
        for proposal in [*self.awaiting, *self.tail]:
            outcome = deposed_leader_outcome(self._ledger.rng, proposal)
            self._call_later(0.0, self._resolve_proposal, proposal, outcome, "leadership lost")
        self.awaiting.clear()
        if not keep_tail:
            self.tail.clear()

    def _announce_role(self) -> None:
        self._call_later(0.0, self._deliver_role, self.role, self.term, self.leader_id)

    def _deliver_role(self, role: Role, term: int, leader_id: str | None) -> None:
        if self.alive:
            self._on_role(role, term, leader_id)

    # -- reading ---------------------------------------------------------------------------------

    async def read_index(self, timeout_ms: int) -> int:
        """Confirms leadership with a majority. A deposed leader learns its new role, and a
        partitioned member times out."""
        await asyncio.sleep(ROUND_TRIP_S)
        if not self._ledger.is_effective(self):
            if self.node_id in self._ledger.isolated or not self._ledger.has_quorum():
                await asyncio.sleep(timeout_ms / 1000)
                raise ReadError(ReadFailure.NO_QUORUM)
            self._on_leader_contact()
            await asyncio.sleep(0)  # The role callback runs in the next loop iteration.
        return self.applied_index

    # -- the rest of the interface ---------------------------------------------------------------

    @property
    def is_leader_ready(self) -> bool:
        return self.role is Role.LEADER

    def peers(self) -> list[PeerStatus]:
        return [
            PeerStatus(peer, self._has_contact(peer), {"http": peer, **self._meta(peer)}, 0, 0.0)
            for peer in self._config.peers
        ]

    def _has_contact(self, peer: str) -> bool:
        ledger = self._ledger
        member = ledger.members.get(peer)
        is_cut = not ledger.isolated.isdisjoint((peer, self.node_id))
        return member is not None and member.alive and not is_cut

    def _meta(self, peer: str) -> dict[str, str]:
        """Returns the metadata that the peer sent when it last connected."""
        member = self._ledger.members.get(peer)
        return member._config.meta if member is not None else {}

    def members(self) -> MemberList:
        return initial_members([self.node_id, *self._config.peers])

    async def transfer_leadership(self, target: str | None, timeout_ms: int) -> str:
        others = [m.node_id for m in self._ledger.connected() if m is not self]
        if not self._ledger.is_effective(self) or not others:
            raise TransferError(
                "leadership cannot be transferred, because this simulated node is not the leader "
                "or reaches no other node"
            )
        chosen = target or self._ledger.rng.choice(others)
        if not self._ledger.elect(chosen):
            raise TransferError(f"{chosen} did not take over as the leader")
        return chosen

    def status(self) -> dict[str, object]:
        return {"commit_index": self.commit_index, "applied_index": self.applied_index}
