"""The base class for real nodes that run alone, without Raft, network ports or periodic tasks."""

import asyncio
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.dispatch.dispatcher import Dispatcher
from cluster.actors.supervisor import Supervisor
from cluster.clock import Clock
from cluster.consensus import ConsensusConfig, ProposalCallback, ProposalOutcome, Role
from cluster.consensus.members.member_list import MemberList, initial_members
from cluster.consensus.public_types import ReplicatedMachine, RoleCallback
from cluster.machine.feature_level_support import BASE_LEVEL, LevelSupport
from cluster.node import Node
from cluster.raft_state import RaftState
from cluster.vitals.memory import MemoryLimit, configured_limit


class SingleNodeConsensus:
    """A stand-in for Raft in a cluster of one member. It applies each proposed entry in the next
    iteration of the event loop, and keeps no log."""

    cluster_id = "0" * 32
    role, term, is_leader_ready = Role.LEADER, 1, True
    _core = _receiver = None  # read by the health checks

    def __init__(
        self, config: ConsensusConfig, machine: ReplicatedMachine, on_role: RoleCallback
    ) -> None:
        self.node_id = self.leader_id = config.node_id
        self.commit_index = self.applied_index = 0
        self._machine = machine
        self._on_role = on_role

    async def start(self) -> None:
        self._on_role(self.role, self.term, self.node_id)

    def propose(self, entry: bytes, callback: ProposalCallback) -> None:
        asyncio.get_running_loop().call_soon(self._commit, entry, callback)

    def _commit(self, entry: bytes, callback: ProposalCallback) -> None:
        self.commit_index += 1
        result = self._machine.apply(entry, self.commit_index)
        self.applied_index = self.commit_index
        callback(ProposalOutcome.APPLIED, result)

    async def read_index(self, timeout_ms: int) -> int:
        return self.applied_index

    def members(self) -> MemberList:
        return initial_members([self.node_id])

    def peers(self) -> list[Any]:
        return []

    def status(self) -> dict[str, object]:
        return {"commit_index": self.commit_index, "applied_index": self.applied_index}


class SingleNode(Node):
    """The real node on a stand-in for Raft. Call `assemble` instead of `start`."""

    log_type: Any = SingleNodeConsensus  # The class that replaces `Consensus`.
    start_level = BASE_LEVEL
    _defers_successes = False
    duties: tuple[type[Actor], ...] = (Dispatcher,)  # The only actors that run while it leads.

    def assemble(self, seed: int) -> None:
        """Builds the node's parts in the running event loop. `seed` fixes the jitter of retries."""
        self.settings.data.mkdir(parents=True, exist_ok=True)
        self._level_file.read(joins=False)
        self._build()
        self.registry._failure_policy._rng.seed(seed)

    def make_raft(  # type: ignore[override]
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: LevelSupport
    ) -> RaftState:
        return RaftState(
            config=config,
            clock=clock,
            own_http=own_http,
            make_consensus=self.log_type,
            support=support,
            level=self.start_level,
        )

    def _memory_limit(self) -> MemoryLimit:
        """Ignores the machine's memory, on which a test's result must not depend."""
        return configured_limit(self.settings.memory_limit_mb)

    def _leader_duties(self, ttl_ms: int) -> Supervisor:
        actors = super()._leader_duties(ttl_ms)._actors
        needed = [each for each in actors if isinstance(each, self.duties)]
        return Supervisor(needed, self._on_give_up)
