"""The real node as a simulated process, and the storage that survives its crashes."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

from cluster.actors.time.timekeeper import Timekeeper
from cluster.clock import Clock, GuardedClock
from cluster.consensus import ConsensusConfig
from cluster.history import History
from cluster.machine.effects import Finished
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LevelSupport
from cluster.machine.stored.erasures.rows import Erasure
from cluster.node import Node
from cluster.raft_state import RaftState
from cluster.settings import Settings
from cluster.vitals.memory import MemoryLimit, configured_limit

from .consensus import SimConsensus, Snapshot
from .node_clock import NodeClock
from .patch_running_loop import NEVER
from .process_task_tracking import SEES_SKIPPED_TIME, SimulatedProcess
from .replicated_log import SimRaftGroup
from .skip_replication_without_faults import LazyConsensus, LazyState
from .waits_for_code import WaitsForCode
lazy from .cluster import Cluster

ALL_TIME_MS = 1 << 60


class RightClock(GuardedClock):
    """A `GuardedClock` that checks nothing, and follows the simulated clock."""

    def __init__(self, clock: NodeClock) -> None:
        super().__init__(clock, ALL_TIME_MS, clock.elapsed_ms)
        self.guard.has_majority_agreed = (
            True  # A new leader need not compare clocks with its peers.
        )
        self.now_ms = clock.now_ms  # type: ignore[method-assign]


class MemoryHistory(History):
    """A job history in memory that all nodes share. It has no background threads."""

    def __init__(self, path: Path, retention_ms: int, clock: Clock) -> None:
        super().__init__(path, retention_ms, clock)
        self._maintenance.close()
        self._newest_index = 0  # The index of the newest entry that was added.

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        if index > self._newest_index:
            self._newest_index = index
            super().add(index, finished)

    def _start_threads(self) -> None:
        """Does nothing, because this history is never written to disk."""

    def _join_writer(self) -> None:
        """Does nothing, because there is no writer."""

    def skip_to(self, index: int, until_ms: int) -> None:
        """Does nothing: a snapshot leaves no gap, because all nodes share this history."""

    async def delete_erased(self, index: int, rows: Sequence[Erasure], evicted_to: int) -> None:
        """Does nothing: there is no file, and the rows are hidden."""

    async def flushed(self, index: int) -> None:
        return


class Storage(ABC):
    """The Raft log and the job history of one simulated node, which survive the node's crashes.

    Each subclass decides how much of replication is real. The rest of the node is the same in all
    simulations.
    """

    node: SimulatedNode[Any]

    @abstractmethod
    def make_raft(
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: LevelSupport
    ) -> RaftState: ...

    @abstractmethod
    def open_history(self, path: Path, retention_ms: int, clock: Clock) -> History: ...

    @abstractmethod
    def open(self) -> None:
        """Prepares a new process of the node."""

    @abstractmethod
    async def start(self) -> None:
        """Recovers the node's state, joins the cluster and serves the API."""

    @abstractmethod
    def crash(self) -> None:
        """Simulates a crash of the storage: only the data that is durable at this instant survives.
        The node's code may keep running until its next `await`."""

    def close(self) -> None:  # noqa: B027
        """Frees the resources of a process that has ended."""

    def is_leader(self) -> bool:
        return self.node.raft.is_leader


class RaftGroupStorage(Storage):
    """The storage of a node that replicates through a simulated log, a `SimRaftGroup`. The node
    does not start the background tasks that ask other members for their clocks and their
    history."""

    consensus: SimConsensus

    def __init__(self, ledger: SimRaftGroup) -> None:
        self.ledger = ledger
        self.rng = ledger.rng  # Seeds the jitter of retries at each start.
        self.snapshot: Snapshot | None = None

    def open(self) -> None:
        self.node.settings.data.mkdir(exist_ok=True)
        self.node._level_file.read(joins=False)
        self.node._build()
        self.consensus = cast(SimConsensus, self.node.raft.consensus)
        self.consensus.snapshot = self.snapshot

    async def start(self) -> None:
        self.node.registry._failure_policy._rng.seed(self.rng.random())
        await self.consensus.start()
        self.node.history_recorder.resume_after_snapshot()
        await self.node.serving.start()

    def crash(self) -> None:
        self.consensus.abort()

    def is_leader(self) -> bool:
        return self.ledger.leader is self.consensus and self.node.raft.is_leader

    def isolate(self, *, from_clients: bool = True) -> None:
        """Partitions the node from the other members, and by default from all other processes."""
        self.ledger.isolate(self.node.id)
        if from_clients:
            self.node.cluster.loop.network.partitions.append({self.node.name})

    def heal(self) -> None:
        partitions = self.node.cluster.loop.network.partitions
        partitions[:] = [side for side in partitions if side != {self.node.name}]
        self.ledger.heal(self.node.id)


class LazyStorage(RaftGroupStorage):
    """The storage that is cheapest to simulate. A follower applies entries only on demand, a crash
    loses nothing that the node has applied, and all members share the single history in
    `histories`."""

    waits_for_code: WaitsForCode

    def __init__(self, ledger: SimRaftGroup, histories: list[MemoryHistory]) -> None:
        super().__init__(ledger)
        self._histories = histories

    def make_raft(
        self, config: ConsensusConfig, clock: Clock, own_http: str, support: LevelSupport
    ) -> RaftState:
        make: Any = partial(LazyConsensus, self.ledger, fail=self.node._fail)
        return LazyState(
            config=config,
            clock=clock,
            own_http=own_http,
            make_consensus=make,
            support=support,
            level=HIGHEST_LEVEL,
        )

    def open_history(self, path: Path, retention_ms: int, clock: Clock) -> History:
        if not self._histories:
            self._histories.append(history := MemoryHistory(path, retention_ms, clock))
            self.node.cluster.resources.callback(history._writer_store.close)
        return self._histories[0]

    def open(self) -> None:
        node = self.node
        node.clock = RightClock(node.wall)
        super().open()
        node.waiters.granted = _counting_skipped_time(node.waiters.granted)  # type: ignore[method-assign]
        self.waits_for_code = WaitsForCode(node)

    def crash(self) -> None:
        parts = list(self.node.raft.snapshot())  # A follower catches up here, so its index rises.
        self.snapshot = self.consensus.applied_index, parts
        super().crash()


class SimulatedNode[S: Storage](Node):
    """A member of a simulated cluster. Each `boot` builds all its parts anew, in a new process."""

    process: SimulatedProcess

    def __init__(self, cluster: Cluster[S], name: str, settings: Settings, storage: S) -> None:
        self.cluster, self.name, self.settings, self.storage = cluster, name, settings, storage
        self.id, self.url = settings.advertise, f"http://{settings.http}"
        self.wall = NodeClock(cluster.clock)  # `clock` follows it, or guards against its jumps.
        self.alive = False
        self._has_process = False  # After a deferred crash, the process exists for one more turn.
        self.make_raft = storage.make_raft  # type: ignore[assignment]
        self.open_history = storage.open_history  # type: ignore[assignment]
        storage.node = self

    def boot(self) -> None:
        """Starts the node, unless it is running."""
        if self.alive:
            return
        self._reap()
        self.cluster.trace(f"{self.name} starts")
        self.process = SimulatedProcess(self.name)
        self.alive = self._has_process = True
        self._defers_successes = self.cluster.defers_successes
        super().__init__(self.settings, self.wall)
        self.process.context.copy().run(self.storage.open)
        self.process.spawn(self.storage.start())

    def _memory_limit(self) -> MemoryLimit:
        """Ignores the machine's memory, on which a test's result must not depend."""
        return configured_limit(self.settings.memory_limit_mb)

    def _build(self) -> None:
        super()._build()
        self.registry._failure_policy._rng.seed(self.name)
        self.cluster.on_built(self)

    def crash(self, *, deferred: bool = False) -> None:
        """Crashes the node like kill -9, unless it is already down.

        Set `deferred` when you call this from inside the node's own code. That code then keeps
        running until its next `await`, but whatever it sends or writes is discarded.
        """
        if not self.alive:
            return
        self.cluster.trace(f"{self.name} is killed")
        self.alive, self.process.is_dead = False, True
        self.storage.crash()
        if deferred:
            self.cluster.soon(self._reap)
        else:
            self._reap()

    def discard(self) -> None:
        """Ends the node for good, without saving anything."""
        self.alive = False
        self._reap()

    def _reap(self) -> None:
        if self._has_process and not self.alive:
            self._has_process = False
            self.process.kill()
            self.process.context.copy().run(self.storage.close)

    # -- time ------------------------------------------------------------------------------------

    def next_s(self) -> float:
        """Returns the seconds until a replicated timer is due or a rate limit admits the next
        job."""
        due_ms = self.raft.state.timers.wheel.next_due_ms()
        ahead_s = NEVER if due_ms is None else (due_ms - self.clock.now_ms()) / 1000
        wake_timer = self.dispatcher._wake_timer
        if wake_timer is not None and not wake_timer.cancelled():
            ahead_s = min(ahead_s, wake_timer.when() - self.cluster.loop.clock.awake_s)
        return ahead_s

    def leapt(self) -> None:
        """Fires the leader's timers that became due during skipped time."""
        self.process.context.copy().run(self._fire_due_timers)

    def _fire_due_timers(self) -> None:
        due_ms = self.raft.state.timers.wheel.next_due_ms()
        if due_ms is not None and due_ms <= self.clock.now_ms():
            for actor in self.leader_duties._actors:
                if isinstance(actor, Timekeeper) and actor._active:
                    actor._cancel_timer()
                    actor._on_timer()
        if self.dispatcher._wake_timer is not None:
            self.dispatcher.wake()


def _counting_skipped_time(
    wait: Callable[..., Awaitable[bool]],
) -> Callable[..., Coroutine[Any, Any, bool]]:
    """Wraps the wait of a lock request, so that its timeout also counts skipped time. The request's
    place in the replicated wait queue expires during skipped time, so the request must time out
    then too."""

    async def wait_on(*arguments: Any) -> bool:
        token = SEES_SKIPPED_TIME.set(True)
        try:
            return await wait(*arguments)
        finally:
            SEES_SKIPPED_TIME.reset(token)

    return wait_on
