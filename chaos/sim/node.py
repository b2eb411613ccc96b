"""The real node on a simulated log, history and clock.

`cluster.node.Node` builds the parts and runs the leader's actors, so a new actor takes part in the
simulation without a change here. As in `quorate.testing.simulated`, the tasks that ask other nodes
over HTTP are not started. This node serves no API either: clients and workers call its services.

A crash cancels every task of the node, and a restart begins with what its disk held.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar, cast

from chaos.sim.history import SimHistory
from chaos.sim.rollout import DELAY_S, JudgedState
from cluster.clock import Clock, GuardedClock
from cluster.consensus import Consensus, ConsensusConfig
from cluster.history import FinishedJob
from cluster.history.hourly_and_daily_totals import Key, Total
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL, OWN, Support
from cluster.node import Node
from cluster.raft_state import RaftState
from cluster.settings import Settings
from quorate.testing.simulation.consensus import SimConsensus, Snapshot
from quorate.testing.simulation.node import RightClock
from quorate.testing.simulation.node_clock import SimClock

if TYPE_CHECKING:
    from chaos.sim.link import Connection
    from chaos.sim.world import World

T = TypeVar("T")

WORKER_TTL_MS = 3_000
TARGET_S = 300.0  # Scaling asks for enough workers that no job waits longer.
SNAPSHOT_ENTRIES = 300  # after so many a node takes one; when it starts again it applies the rest

NODE: contextvars.ContextVar[SimNode | None] = contextvars.ContextVar("node", default=None)


@dataclass
class Disk:
    """What survives a crash."""

    snapshot: Snapshot | None = None
    history: dict[int, dict[int, FinishedJob]] = field(default_factory=dict)
    totals: dict[Key, Total] = field(default_factory=dict)  # the run times of earlier days
    gaps: list[tuple[int, int]] = field(default_factory=list)  # skipped by installed snapshots


class SimNode(Node):
    """A member of the cluster across its restarts. Each `boot` builds new parts."""

    consensus: SimConsensus
    history: SimHistory  # type: ignore[assignment]

    def __init__(self, world: World, node_id: str, worker_ttl_ms: int = WORKER_TTL_MS) -> None:
        self.wall = SimClock(world.loop, world.time)  # `clock` follows it, or guards against jumps.
        settings = Settings(
            data=Path("/nowhere"),
            fast_paths=world.fast_paths,
            worker_ttl_seconds=worker_ttl_ms / 1000,
            worker_reconnect_grace_seconds=1.0,
            dead_letters_max=40,
            feature_level_delay_seconds=DELAY_S,
            scaling_target_seconds=TARGET_S,
            scaling_patterns=False,  # `SimHistory` has no arrival times.
        )
        super().__init__(settings, self.wall)
        self._level_file.write = lambda: None  # type: ignore[method-assign]
        self.world = world
        self.id = node_id
        self.disk = Disk()
        self.alive = False
        self.incarnation = 0
        self.connections: dict[Connection, None] = {}
        self.context = contextvars.copy_context()
        self.tasks: dict[asyncio.Task[Any], None] = {}

    # -- life ------------------------------------------------------------------------------------

    def boot(self) -> None:
        self.incarnation += 1
        self.alive = True
        self.context = contextvars.copy_context()
        self.context.run(NODE.set, self)
        self.context.run(self._build)
        self.spawn(self._join())
        self.world.trace(f"start {self.id}")

    def crash(self) -> None:
        """kill -9: no goodbye, no callback, no flush."""
        self.alive = False
        self.world.trace(f"crash {self.id}")
        self.consensus.abort()
        self.history.crash()
        for task in list(self.tasks):
            task.cancel()
        self.tasks.clear()
        for connection in list(self.connections):
            connection.node_died()
        self.connections.clear()

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run something as part of this node."""
        return self.world.loop.create_task(work, context=self.context)

    def adopt(self, task: asyncio.Task[Any]) -> None:
        self.tasks[task] = None
        task.add_done_callback(lambda done: self.tasks.pop(done, None))

    # -- parts -----------------------------------------------------------------------------------

    def _build(self) -> None:
        world = self.world
        held = self.disk.snapshot[0] if self.disk.snapshot is not None else 0
        self._next_snapshot = held + SNAPSHOT_ENTRIES
        guard_ms = world.guard_ms
        self.clock = GuardedClock(self.wall, guard_ms) if guard_ms else RightClock(self.wall)
        self.clock.guard.is_vouched = True  # A new leader cannot compare clocks with its peers.
        super()._build()
        self.registry._verdicts._rng = Random(world.rng.random())
        self.raft.on_effects(self._on_entry)

    def open_history(self, *unused: object) -> SimHistory:  # type: ignore[override]
        return SimHistory(self.world.loop, self.disk.history, self.disk.totals)

    def _consensus_config(self, support: Support = OWN) -> ConsensusConfig:
        peers = tuple(each for each in self.world.node_ids if each != self.id)
        data, fast_paths = self.settings.data, self.settings.fast_paths
        return ConsensusConfig(self.id, self.id, peers, data, fast_paths=fast_paths)

    def make_raft(  # type: ignore[override]
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: Support
    ) -> RaftState:
        make, rollout = cast(Any, self._make_consensus), self.world.rollout
        if rollout is None:
            raft = RaftState(config, clock, self.id, make, level=HIGHEST_LEVEL)
            raft.state.tables.order_idle_queues()  # as raising the level would have done
            return raft
        support = Support(rollout.releases[self.id])
        told = replace(config, meta=support.meta(), on_fatal=partial(rollout.refuses, self))
        return JudgedState(rollout, self, told, clock, self.id, make, support)

    async def _join(self) -> None:
        try:
            await self.consensus.start()
        except ValueError as error:
            if self.world.rollout is None:
                raise
            self.world.rollout.refuses(self, str(error))

    def _make_consensus(
        self, config: ConsensusConfig, machine: RaftState, on_role: Callable[..., None]
    ) -> Consensus:
        consensus = SimConsensus(self.world.ledger, config, machine, on_role, self.world.fail)
        consensus.snapshot = self.disk.snapshot
        self.consensus = consensus
        return cast(Consensus, consensus)

    def _on_leadership(self, leads: bool) -> None:
        self.world.trace(f"{'leads' if leads else 'resigns'} {self.id} epoch {self.raft.epoch}")
        super()._on_leadership(leads)

    def _on_give_up(self, actor: str) -> None:
        self.world.fail(f"{self.id}: {actor} gave up")

    def _on_entry(self, effects: Effects, index: int) -> None:
        self.world.observe(self, effects, index)
        if index >= self._next_snapshot:
            self._next_snapshot = index + SNAPSHOT_ENTRIES
            self.spawn(self.snapshot())

    # -- disk ------------------------------------------------------------------------------------

    async def snapshot(self) -> None:
        """Write a snapshot and drop the log before it."""
        index, chunks = self.consensus.applied_index, list(self.raft.snapshot())
        await self.raft.before_truncate(index)
        self.disk.snapshot = (index, chunks)
        self.world.trace(f"snapshot {self.id} at {index}")

    def install_from(self, leader: SimNode) -> None:
        """Take over the state of a node that is ahead."""
        before, index = self.consensus.applied_index, leader.consensus.applied_index
        if index > before and self.consensus is not leader.consensus:
            try:
                self.context.run(self.consensus.install, index, list(leader.raft.snapshot()))
            except ValueError as error:
                if self.world.rollout is None:
                    raise
                self.world.rollout.refuses(self, str(error))
            if self.consensus.applied_index == index:
                self.disk.snapshot = self.consensus.snapshot
                self.disk.gaps.append((before, index))
                self.world.trace(f"install {self.id} {before} -> {index}")
                self.world.restored(self, index)
