"""Skips replication work while no fault is near, so that a simulated year takes seconds.

A follower applies the log only when it becomes the leader or its state is read. The state is a
function of the log, so the delay cannot be observed. While no fault is near, an entry commits as
soon as it is proposed: the clock advances by the commit latency, but no timer is needed.
"""

from random import Random
from typing import Any, cast

from cluster.consensus import Role
from cluster.machine.state import State
from cluster.raft_state import RaftState

from .consensus import SimConsensus
from .replicated_log import SimRaftGroup
lazy from .patch_running_loop import VirtualClock

REPLAYED_MAX = 100  # A follower that lags by more entries copies another node's state instead.
AFTER_FAULT_S = 30.0  # How long commits stay realistic after a fault.
FAST_COMMIT_S = (0.001, 0.008)
SLOW_PROBABILITY = 0.03  # The share of entries that take the realistic path anyway.


class FastCommitRaftGroup(SimRaftGroup):
    """A replicated log that normally commits entries at once. Shortly before and after a fault it
    simulates commit latency, so that the fault hits entries in flight."""

    faults_expected = 0
    _fault_free_from_s = 0.0

    def __init__(self, loop: Any, rng: Random, size: int, clock: VirtualClock) -> None:
        super().__init__(loop, rng, size)
        self._clock = clock

    def record_fault(self) -> None:
        """Records a fault, which turns on realistic commits for `AFTER_FAULT_S`."""
        self._fault_free_from_s = self._clock.awake_s + AFTER_FAULT_S

    def appended(self, member: SimConsensus) -> None:
        is_fault_free = not self.faults_expected and self._clock.awake_s >= self._fault_free_from_s
        if (
            not is_fault_free
            or self._commit_timer is not None
            or self.rng.random() < SLOW_PROBABILITY
        ):
            super().appended(member)
        elif member.tail and self.is_effective(member):
            self._commit_timer = self.loop.call_soon(
                self._commit_fault_free, context=member.context
            )

    def _commit_fault_free(self) -> None:
        self._commit_timer = None
        leader = self.leader
        if leader is None or not leader.tail or not self.is_effective(leader):
            return
        self._clock.awake_s += self.rng.uniform(*FAST_COMMIT_S)
        while leader.tail:
            proposal = leader.tail.popleft()
            self.entries.append(proposal.entry)
            proposal.index = len(self.entries)
            leader.awaiting.append(proposal)
        leader._advance(len(self.entries))


class LazyConsensus(SimConsensus):
    """A member that applies the log lazily. As the leader, it applies entries when they commit. As
    a follower, it applies them only in `catch_up`."""

    _machine: LazyState
    _is_catching_up = False

    async def start(self) -> None:
        await super().start()
        self._machine.hide()

    def learn(self, delay_s: float) -> None:
        if self.role is Role.LEADER:
            super().learn(delay_s)

    def catch_up(self) -> None:
        """Applies all committed entries, unless this member is partitioned."""
        ledger = self._ledger
        is_current = self.applied_index == len(ledger.entries)
        if is_current or self.role is Role.LEADER or self._is_catching_up or not self.alive:
            return
        self._is_catching_up = True
        self._machine.show()
        try:
            self.context.copy().run(self._catch_up)
        finally:
            self._machine.hide()
            self._is_catching_up = False

    def _catch_up(self) -> None:
        ledger = self._ledger
        if self.node_id in ledger.isolated:
            return
        most_advanced = max(ledger.members.values(), key=lambda member: member.applied_index)
        if most_advanced.applied_index - self.applied_index > REPLAYED_MAX:
            self.install(most_advanced.applied_index, list(most_advanced._machine.snapshot()))
        self._advance(len(ledger.entries))

    def lead(self, term: int, inherited: list[bytes]) -> None:
        self.catch_up()
        self._machine.show()
        super().lead(term, inherited)

    def _follow(self, term: int, leader_id: str | None) -> None:
        if self.role is Role.LEADER:
            self._machine.hide()
        super()._follow(term, leader_id)


class LazyState(RaftState):
    """A replica that catches up with the log when its `state` is read.

    While the replica may be behind, the attribute `state` is removed, so that reading it calls
    `__getattr__`. A leader keeps the plain attribute, so its reads cost nothing extra.
    """

    _behind: State | None = None  # The state while the attribute is removed.

    def __getattr__(self, name: str) -> Any:
        if name != "state":
            raise AttributeError(name)
        cast(LazyConsensus, self.consensus).catch_up()
        return self._behind

    def show(self) -> None:
        if self._behind is not None:
            self.state = self._behind
            self._behind = None

    def hide(self) -> None:
        self._behind = self.state
        del self.state
