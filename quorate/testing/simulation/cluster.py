"""The simulated cluster, on which every simulation of whole nodes runs its workload."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from contextvars import Context
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from cluster.settings import Settings
lazy from cluster.machine.effects import Effects

from .deterministic_threads import SteppedThreadPool, ThreadScheduler
from .node import LazyStorage, MemoryHistory, SimulatedNode, Storage
from .node_clock import WorldClock
from .patch_running_loop import NEVER, SimulatedLoop
from .process_task_tracking import PROCESS, SEES_SKIPPED_TIME, SimulatedProcess
from .skip_replication_without_faults import FastCommitRaftGroup
from .worker import SimulatedWorker
lazy from ...application.app import Scheduler

NODE_SETTINGS: dict[str, Any] = {"loop_stall_warn_ms": 0, "drain_seconds": 0.0}
NODE_AWAY_S = (1.0, 30.0)
WORKER_AWAY_S = (0.1, 10.0)
# No time is skipped for this long after a crash, so that refused requests are retried.
AFTER_FAULT_S = 1.0
RETRY_S = 1.0  # No time is skipped for this long after a log entry while jobs are ready.
TIMEOUT_S = 30.0  # After this long, time is skipped even if the cluster has not recovered.


class Quorum:
    """Schedules the callbacks of replication. They belong to no simulated process, so they still
    run when the node that caused them dies."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop
        self._context = SimulatedProcess("").context
        self._context.run(PROCESS.set, None)

    def time(self) -> float:
        return self._loop.clock.awake_s

    def call_soon(self, call: Any, *, context: Context) -> asyncio.Handle:
        return self._loop.call_soon(call, context=context)

    def call_later(
        self, delay_s: float, call: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        variables = self._context.copy()
        return variables.run(
            partial(self._loop.call_later, delay_s, call, *args, context=context or variables)
        )


class Cluster[S: Storage]:
    """A cluster of real nodes that share one simulated loop, clock and network. `S` is the type of
    their storage.

    A workload adds nodes, and boots and crashes them. It partitions them through `loop.network`.
    """

    def __init__(self, loop: SimulatedLoop, clock: WorldClock, folder: Path) -> None:
        self.loop, self.clock, self.folder = loop, clock, folder
        self.members: list[SimulatedNode[S]] = []  # All nodes, whether they are running or not.
        self.trace: Callable[[str], None] = lambda event: None
        self.defers_successes = False  # True lets a success wait for the next log entry.
        # Called when a node has new parts, before it applies an entry.
        self.on_built: Callable[[SimulatedNode[S]], None] = lambda node: None
        self.turns = ThreadScheduler(loop)
        loop.threads = SteppedThreadPool(self.turns)
        loop.clock.is_steady = lambda: False  # By default, no idle time is skipped.
        self.resources = ExitStack()  # Closed with the cluster.
        self.resources.callback(loop.threads.close)
        self.resources.callback(self.turns.close)
        self._outside_context = SimulatedProcess("").context
        self._outside_context.run(PROCESS.set, None)
        self._outside_context.run(SEES_SKIPPED_TIME.set, True)
        self._is_stopped = False

    def add_nodes(
        self,
        name: str,
        count: int,
        storage: Callable[[], S],
        joins: Sequence[SimulatedNode[S]] = (),
        **settings: Any,
    ) -> list[SimulatedNode[S]]:
        """Adds nodes without starting them. The new nodes form their own Raft group, or join the
        group of the nodes in `joins`."""
        hosts = [f"127.0.1.{len(self.members) + number}" for number in range(1, count + 1)]
        for number, host in enumerate(hosts, 1):
            peer_addresses = tuple(f"{each}:7001" for each in hosts if each != host)
            node_settings = Settings(
                http=f"{host}:8001",
                listen=f"{host}:7001",
                peers=tuple(node.id for node in joins) or peer_addresses,
                join=bool(joins),
                data=self.folder / f"{name}{number}",
                **settings,
            )
            self.members.append(SimulatedNode(self, f"{name}{number}", node_settings, storage()))
        return self.members[-count:]

    def leader(self, group: Sequence[SimulatedNode[S]] = ()) -> SimulatedNode[S] | None:
        """Returns the newest leader in a group or among all nodes, or None if none is ready."""
        newest = None
        for node in group or self.members:
            is_leader = node.alive and node.storage.is_leader()
            if is_leader and (newest is None or node.raft.epoch > newest.raft.epoch):
                newest = node
        return newest

    def outside(self, call: Callable[..., object], *arguments: Any) -> None:
        """Runs `call` outside all simulated processes, so that the tasks and timers that it starts
        survive if the calling process is killed."""
        self._outside_context.copy().run(call, *arguments)

    def soon(self, call: Callable[..., object], *arguments: Any) -> None:
        """Schedules a call outside all processes, for the next iteration of the loop."""
        self.outside(self.loop.call_soon, self._unless_stopped, call, *arguments)

    def later(self, seconds: float, call: Callable[..., object], *arguments: Any) -> None:
        """Schedules a call outside all processes, on the clock that includes skipped time."""
        self.outside(self.loop.call_later, seconds, self._unless_stopped, call, *arguments)

    def _unless_stopped(self, call: Callable[..., object], *arguments: Any) -> None:
        if not self._is_stopped:
            call(*arguments)

    def stop(self) -> None:
        """Kills all nodes, and prevents restarts."""
        self._is_stopped = True
        with ExitStack() as stack:
            for node in self.members:
                stack.callback(node.discard)

    def close(self) -> None:
        """Stops the cluster, and closes its threads and files."""
        with self.resources:
            self.stop()


class AppCluster(Cluster[LazyStorage]):
    """The cluster behind `simulated`. It runs an application's workers, replaces killed processes
    and skips idle time."""

    def __init__(
        self,
        app: Scheduler,
        loop: SimulatedLoop,
        clock: WorldClock,
        rng: Random,
        folder: Path,
        counts: tuple[int, int, int],
        tell: Callable[[str], None],
        observe: Callable[[Effects], None],
    ) -> None:
        super().__init__(loop, clock, folder)
        self.app = app
        self.rng = rng
        self.trace, self.on_built = tell, self._watch
        self._observe = observe
        nodes, self._workers_count, self._slots = counts
        self.ledger = FastCommitRaftGroup(Quorum(loop), rng, nodes, loop.clock)
        storage = partial(LazyStorage, self.ledger, list[MemoryHistory]())
        self.add_nodes("node", nodes, storage, **NODE_SETTINGS)
        self.workers: dict[int, SimulatedWorker] = {}
        self._max_applied_index = 0  # The newest log entry that any node has applied.
        # When the log last changed, and when the term or the set of processes did.
        self._log_changed_s = self._topology_changed_s = 0.0
        self._entry_count = 0
        self._topology = (0, 0, 0, 0)
        loop.clock.next_s = self._seconds_to_next_timer
        loop.clock.is_steady = self._is_steady
        loop.clock.on_leap.append(self._on_time_skipped)

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.members]

    # -- nodes -----------------------------------------------------------------------------------

    @property
    def nodes(self) -> dict[int, SimulatedNode[LazyStorage]]:
        """The nodes that are running, by their index."""
        return {index: node for index, node in enumerate(self.members) if node.alive}

    def _watch(self, node: SimulatedNode[LazyStorage]) -> None:
        node.raft.on_effects(self._on_entry, "jobs_assigned", "jobs_finished")

    def _on_entry(self, effects: Effects, index: int) -> None:
        if index > self._max_applied_index:
            self._max_applied_index = index
            self._observe(effects)

    def kill_node(self, node: SimulatedNode[LazyStorage]) -> None:
        self.ledger.record_fault()
        node.crash()
        self.later(self.rng.uniform(*NODE_AWAY_S), node.boot)

    # -- workers ---------------------------------------------------------------------------------

    def start_worker(self, place: int) -> None:
        process = SimulatedProcess(f"worker{place + 1}")

        def make() -> SimulatedWorker:
            return SimulatedWorker(self.app, process, self.turns, self._slots)

        worker = self.workers[place] = process.context.copy().run(make)
        process.spawn(worker.run())
        self.trace(f"{process.name} starts")

    def kill_worker(self, worker: SimulatedWorker) -> None:
        index = next(index for index, each in self.workers.items() if each is worker)
        del self.workers[index]
        running = worker._runner.running.values() if worker._runner is not None else ()
        jobs = ", ".join(f"{run.definition.name} {run.key[0]}" for run in running)
        self.trace(f"{worker.process.name} is killed" + (f" while it runs {jobs}" if jobs else ""))
        self.ledger.record_fault()
        worker.process.kill()
        self.later(self.rng.uniform(*WORKER_AWAY_S), self.start_worker, index)

    def start_nodes(self) -> None:
        for node in self.members:
            node.boot()

    def start_workers(self) -> None:
        for index in range(self._workers_count):
            self.start_worker(index)

    def is_up(self) -> bool:
        return self.leader() is not None and all(
            worker.registered.is_set() for worker in self.workers.values()
        )

    def stop(self) -> None:
        """Kills all processes, and prevents restarts."""
        if self._is_stopped:
            return
        self.loop.clock.next_s = lambda: NEVER
        self.loop.clock.is_steady = lambda: True
        self.loop.clock.on_leap.remove(self._on_time_skipped)
        with ExitStack() as stack:
            for worker in self.workers.values():
                stack.callback(worker.process.kill)
            super().stop()

    # -- time ------------------------------------------------------------------------------------

    def _seconds_to_next_timer(self) -> float:
        ahead_s = NEVER
        if (leader := self.leader()) is not None:
            ahead_s = min(leader.next_s(), leader.storage.waits_for_code.next_s())
        for worker in self.workers.values():
            if worker._runner is not None:
                ahead_s = min(ahead_s, worker._runner.next_stop_s())
        return ahead_s

    def _on_time_skipped(self, ahead_s: float) -> None:
        if (leader := self.leader()) is not None:
            leader.leapt()
            leader.storage.waits_for_code.leapt()

    def _is_steady(self) -> bool:
        """Returns whether the cluster is idle until its next timer, so that time can be skipped."""
        ledger, now_s = self.ledger, self.loop.clock.awake_s
        topology = ledger.term, len(self.nodes), len(self.workers), len(ledger.isolated)
        if topology != self._topology:
            self._topology, self._topology_changed_s = topology, now_s
        if len(ledger.entries) != self._entry_count:
            self._entry_count, self._log_changed_s = len(ledger.entries), now_s
        if not self.loop.network.is_calm():
            return False
        if now_s - max(self._log_changed_s, self._topology_changed_s) > TIMEOUT_S:
            return not self._awaits_lost_worker()
        if now_s - self._topology_changed_s < AFTER_FAULT_S:
            return False
        leader = self.leader()
        if leader is None or leader.storage.consensus.tail or ledger._election is not None:
            return False
        if leader.storage.consensus.applied_index < len(ledger.entries):
            return False
        if now_s - self._log_changed_s < RETRY_S and any(leader.ready_queues.lanes()):
            return False
        sessions = leader.registry.sessions
        return len(sessions) == len(leader.raft.state.tables.workers) == len(self.workers) and all(
            session.sink is not None for session in sessions.values()
        )

    def _awaits_lost_worker(self) -> bool:
        """Returns whether the leader is waiting `worker_return_seconds` for a lost worker. Skipped
        time does not count towards that wait."""
        leader = self.leader()
        return leader is not None and any(
            session.is_awaited for session in leader.registry.sessions.values()
        )
