"""The real node, including its API, on a simulated log, disk and network."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from random import Random
from typing import Any, cast

from cluster.actors.time.timekeeper import Timekeeper
from cluster.clock import Clock, GuardedClock
from cluster.consensus import Consensus, ConsensusConfig
from cluster.history import History
from cluster.machine.effects import Finished
from cluster.machine.feature_level_support import HIGHEST_LEVEL, Support
from cluster.node import Node
from cluster.raft_state import RaftState
from cluster.settings import Settings

from .consensus import Snapshot
from .node_clock import SimClock
from .patch_running_loop import NEVER, SimulatedLoop
from .process_task_tracking import SEES_SKIPPED_TIME, Process
from .replicated_log import Ledger
from .skip_replication_without_faults import LazyConsensus, LazyState

ALL_TIME_MS = 1 << 60


class WorldClock:
    """The simulation's clock, which all nodes share without skew."""

    def __init__(self, loop: SimulatedLoop, start_ms: int) -> None:
        self._passing = loop.clock
        self._epoch_ms = start_ms - self.elapsed_ms()

    def now_ms(self) -> int:
        return self._epoch_ms + self.elapsed_ms()

    def monotonic_ms(self) -> int:
        """Returns the time without skipped periods, so that they do not count as missed
        heartbeats."""
        return round(self._passing.awake_s * 1000)

    def elapsed_ms(self) -> int:
        return round((self._passing.awake_s + self._passing.leapt_s) * 1000)


class RightClock(GuardedClock):
    """A `GuardedClock` that checks nothing, and follows the simulated clock."""

    def __init__(self, clock: WorldClock | SimClock) -> None:
        super().__init__(clock, ALL_TIME_MS, clock.elapsed_ms)
        self.guard.is_vouched = True  # A new leader need not compare clocks with its peers.
        self.now_ms = clock.now_ms  # type: ignore[method-assign]


class MemoryHistory(History):
    """A job history in memory that all nodes share. It has no background threads."""

    def __init__(self, path: Path, retention_ms: int, clock: Clock) -> None:
        super().__init__(path, retention_ms, clock)
        self._writer.join()
        self._upkeep.close()
        self._newest = 0  # The index of the newest entry that was added.

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        if index > self._newest:
            self._newest = index
            super().add(index, finished)

    def _run(self) -> None:
        """Does nothing, because this history is never written to disk."""

    def skip_to(self, index: int, until_ms: int) -> None:
        """Does nothing: a snapshot leaves no gap, because all nodes share this history."""

    async def flushed(self, index: int) -> None:
        return


class Disk:
    """The data that survives a node's crash. `histories` holds the one shared history."""

    def __init__(self, histories: list[MemoryHistory]) -> None:
        self.histories = histories
        self.snapshot: Snapshot | None = None


class SimulatedNode(Node):
    """One incarnation of a simulated node."""

    consensus: LazyConsensus

    def __init__(
        self, settings: Settings, clock: WorldClock, ledger: Ledger, disk: Disk, process: Process
    ) -> None:
        super().__init__(settings, clock)
        self.clock = RightClock(clock)
        self.process = process
        self._ledger = ledger
        self._disk = disk
        self._loop = cast(SimulatedLoop, asyncio.get_running_loop())

    def make_raft(  # type: ignore[override]
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: Support
    ) -> RaftState:
        make = cast(Any, self._make_consensus)
        return LazyState(config, clock, own_http, make, support=support, level=HIGHEST_LEVEL)

    def _make_consensus(
        self, config: ConsensusConfig, machine: RaftState, on_role: Callable[..., None]
    ) -> Consensus:
        self.consensus = LazyConsensus(self._ledger, config, machine, on_role, self._fail)
        self.consensus.snapshot = self._disk.snapshot
        return cast(Consensus, self.consensus)

    def open_history(  # type: ignore[override]
        self, path: Path, retention_ms: int, clock: Clock
    ) -> History:
        histories = self._disk.histories
        if not histories:
            histories.append(MemoryHistory(path, retention_ms, clock))
        return histories[0]

    async def start(self) -> None:
        self._level_file.read(joins=False)
        self._build()
        self.waiters.granted = _lived(self.waiters.granted)  # type: ignore[method-assign]
        self.registry._verdicts._rng = Random(self._ledger.rng.random())
        await self.consensus.start()
        self.archivist.settle()
        await self.serving.start()

    def kill(self) -> None:
        """Crashes the node like kill -9. Its disk keeps everything that it has applied."""
        self._disk.snapshot = self.consensus.applied_index, list(self.raft.snapshot())
        self.process.kill()
        self.consensus.abort()

    # -- time ------------------------------------------------------------------------------------

    def next_s(self) -> float:
        """Returns the seconds until a replicated timer is due or a rate limit admits the next
        job."""
        due_ms = self.raft.state.timers.wheel.next_due_ms()
        ahead_s = NEVER if due_ms is None else (due_ms - self.clock.now_ms()) / 1000
        opening = self.dispatcher._opening
        if opening is not None and not opening.cancelled():
            ahead_s = min(ahead_s, opening.when() - self._loop.clock.awake_s)
        return ahead_s

    def leapt(self) -> None:
        """Fires the leader's timers that became due during skipped time."""
        self.process.context.copy().run(self._fire_due_timers)

    def _fire_due_timers(self) -> None:
        due_ms = self.raft.state.timers.wheel.next_due_ms()
        if due_ms is not None and due_ms <= self.clock.now_ms():
            for actor in self.leader_duties._actors:
                if isinstance(actor, Timekeeper) and actor._active:
                    actor._cancel_call()
                    actor._due()
        if self.dispatcher._opening is not None:
            self.dispatcher.wake()


def _lived(wait: Callable[..., Awaitable[bool]]) -> Callable[..., Coroutine[Any, Any, bool]]:
    """Makes a lock request wait on the test's clock. Its place in the replicated wait queue expires
    during skipped time, so the request must time out then too."""

    async def wait_on(*arguments: Any) -> bool:
        token = SEES_SKIPPED_TIME.set(True)
        try:
            return await wait(*arguments)
        finally:
            SEES_SKIPPED_TIME.reset(token)

    return wait_on


def settings_of(number: int, count: int, folder: Path) -> Settings:
    """Returns the settings of a simulated node. `number` counts from 1."""
    raft = [f"127.0.1.{each}:7001" for each in range(1, count + 1)]
    return Settings(
        http=f"127.0.1.{number}:8001",
        listen=raft[number - 1],
        peers=tuple(each for each in raft if each != raft[number - 1]),
        data=folder / f"node{number}",
        loop_stall_warn_ms=0,
        drain_seconds=0.0,
    )
