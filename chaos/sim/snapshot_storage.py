"""The storage of the nodes in the world `jobs`, which can lose data in a crash.

Every node applies every entry of the simulated log, so that checkers can compare the replicas. A
restart begins with the node's last snapshot, and with the part of its history that was synced.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias, cast

from chaos.sim.history import SimHistory
from chaos.sim.rollout import DELAY_S, JudgedState, Rollout
from cluster.clock import Clock, GuardedClock
from cluster.consensus import ConsensusConfig
from cluster.history import FinishedJob, History
from cluster.history.hourly_and_daily_totals import JobTotals, TotalsKey
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LevelSupport
from cluster.raft_state import RaftState
from quorate.testing.simulation.consensus import SimConsensus
from quorate.testing.simulation.node import RaftGroupStorage, RightClock, SimulatedNode
from quorate.testing.simulation.replicated_log import SimRaftGroup

WORKER_TTL_MS = 3_000
TARGET_S = 300.0  # Scaling asks for enough workers that no job waits longer.
SNAPSHOT_ENTRIES = 300  # A node takes a snapshot after this many entries.
SETTINGS: dict[str, Any] = {
    "worker_ttl_seconds": WORKER_TTL_MS / 1000,
    "worker_reconnect_grace_seconds": 1.0,
    "dead_letters_max": 40,
    "feature_level_delay_seconds": DELAY_S,
    "scaling_target_seconds": TARGET_S,
    "scaling_patterns": False,  # `SimHistory` has no arrival times.
}


class SnapshotStorage(RaftGroupStorage):
    """One node's snapshot and history. If `guard_ms` is 0, the node follows every jump of its
    clock. With a `rollout`, the node runs the release that the rollout has given it."""

    def __init__(
        self,
        ledger: SimRaftGroup,
        fail: Callable[[str], None],
        guard_ms: int = 0,
        rollout: Rollout | None = None,
    ) -> None:
        super().__init__(ledger)
        self._fail, self._guard_ms, self._rollout = fail, guard_ms, rollout
        self.history: dict[int, dict[int, FinishedJob]] = {}
        self.totals: dict[TotalsKey, JobTotals] = {}  # The run times of earlier days.
        self.gaps: list[tuple[int, int]] = []  # The entries that installed snapshots have skipped.

    def make_raft(
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: LevelSupport
    ) -> RaftState:
        make: Any = partial(SimConsensus, self.ledger, fail=self._fail)
        if (rollout := self._rollout) is None:
            raft = RaftState(config, clock, own_http, make, support, HIGHEST_LEVEL)
            raft.state.tables.order_idle_queues()  # as raising the level would have done
            return raft
        support = LevelSupport(rollout.releases[self.node.id])
        meta = {"http": own_http, **support.meta()}
        config = replace(config, meta=meta, on_fatal=self._refuse)
        return JudgedState(rollout, self.node, config, clock, own_http, make, support)

    def open_history(self, *unused: object) -> History:  # type: ignore[override]
        return cast(History, SimHistory(self.node.cluster.loop, self.history, self.totals))

    def open(self) -> None:
        node, guard_ms = self.node, self._guard_ms
        node.clock = GuardedClock(node.wall, guard_ms) if guard_ms else RightClock(node.wall)
        node.clock.guard.has_majority_agreed = (
            True  # A new leader cannot compare clocks with its peers.
        )
        node._on_give_up = lambda actor: self._fail(f"{actor} gave up")  # type: ignore[method-assign]
        super().open()
        self._next_snapshot = (self.snapshot[0] if self.snapshot else 0) + SNAPSHOT_ENTRIES
        node.raft.on_effects(self._on_entry)

    async def start(self) -> None:
        try:
            await super().start()
        except ValueError as error:
            self._refuse(str(error))

    def _refuse(self, reason: str) -> None:
        """Handles data that the node cannot read, which is legal only for an older release."""
        if self._rollout is None:
            self._fail(reason)
        else:
            self._rollout.refuses(self.node, reason)

    def _on_entry(self, effects: Effects, index: int) -> None:
        if index >= self._next_snapshot:
            self._next_snapshot = index + SNAPSHOT_ENTRIES
            self.node.process.spawn(self.take_snapshot())

    async def take_snapshot(self) -> None:
        """Writes a snapshot and drops the log before it."""
        index, chunks = self.consensus.applied_index, list(self.node.raft.snapshot())
        await self.node.raft.before_truncate(index)
        self.snapshot = (index, chunks)
        self.node.cluster.trace(f"snapshot {self.node.name} at {index}")

    def install_from(self, leader: SimNode) -> bool:
        """Installs the state of a node that is ahead. Returns whether that has happened."""
        node, consensus = self.node, self.consensus
        before, index = consensus.applied_index, leader.storage.consensus.applied_index
        if index <= before:
            return False
        try:
            node.process.context.run(consensus.install, index, list(leader.raft.snapshot()))
        except ValueError as error:
            self._refuse(str(error))
        if consensus.applied_index != index:
            return False
        self.snapshot = consensus.snapshot
        self.gaps.append((before, index))
        node.cluster.trace(f"install {node.name} {before} -> {index}")
        return True


SimNode: TypeAlias = SimulatedNode[SnapshotStorage]
