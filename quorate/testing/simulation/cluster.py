"""Starts, kills, partitions and restarts the nodes and workers of a simulation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import Context
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

from .deterministic_threads import SteppedThreads, ThreadScheduler
from .node import Disk, MemoryHistory, SimulatedNode, WorldClock, settings_of
from .patch_running_loop import NEVER, SimulatedLoop
from .process_task_tracking import PROCESS, SEES_SKIPPED_TIME, Process
from .skip_replication_without_faults import FastCommitLedger
from .worker import SimulatedWorker

if TYPE_CHECKING:
    from cluster.machine.effects import Effects

    from ...application.app import Scheduler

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
        self._variables = Process("").context
        self._variables.run(PROCESS.set, None)

    def time(self) -> float:
        return self._loop.clock.awake_s

    def call_soon(self, call: Any, *, context: Context) -> asyncio.Handle:
        return self._loop.call_soon(call, context=context)

    def call_later(
        self, delay_s: float, call: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        variables = self._variables.copy()
        return variables.run(
            partial(self._loop.call_later, delay_s, call, *args, context=context or variables)
        )


class Cluster:
    """The nodes and workers of a simulation."""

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
        self.app = app
        self.loop = loop
        self.rng = rng
        self.turns = ThreadScheduler(loop)
        loop.threads = SteppedThreads(self.turns)
        self._clock = clock
        self._record = tell
        self._observe = observe
        self._nodes_count, self._workers_count, self._slots = counts
        self.ledger = FastCommitLedger(Quorum(loop), rng, self._nodes_count, loop.clock)
        self._settings = [
            settings_of(number, self._nodes_count, folder)
            for number in range(1, self._nodes_count + 1)
        ]
        self._histories: list[MemoryHistory] = []
        self._disks = [Disk(self._histories) for _ in self._settings]
        self.nodes: dict[int, SimulatedNode] = {}  # The nodes that are running.
        self.workers: dict[int, SimulatedWorker] = {}
        self._front = 0  # The newest log entry that any node has applied.
        # When the log last changed, and when the term or the set of processes did.
        self._changed_s = self._disturbed_s = 0.0
        self._entries = 0
        self._topology = (0, 0, 0, 0)
        self._is_stopped = False
        loop.clock.next_s = self._next_s
        loop.clock.is_steady = self._is_steady
        loop.clock.on_leap.append(self._on_time_leap)
        loop.network.is_cut = self._is_cut

    @property
    def urls(self) -> list[str]:
        return [f"http://{settings.http}" for settings in self._settings]

    # -- nodes -----------------------------------------------------------------------------------

    def start_node(self, place: int) -> None:
        if place in self.nodes:
            return
        settings = self._settings[place]
        settings.data.mkdir(parents=True, exist_ok=True)
        process = Process(f"node{place + 1}")

        def make() -> SimulatedNode:
            node = SimulatedNode(settings, self._clock, self.ledger, self._disks[place], process)
            self.nodes[place] = node
            return node

        node = process.context.copy().run(make)
        process.spawn(self._run_node(node))
        self._record(f"{process.name} starts")

    async def _run_node(self, node: SimulatedNode) -> None:
        await node.start()
        node.raft.on_effects(self._on_entry, "jobs_assigned", "jobs_finished")

    def _on_entry(self, effects: Effects, index: int) -> None:
        if index > self._front:
            self._front = index
            self._observe(effects)

    def leader(self) -> SimulatedNode | None:
        """Returns the current leader, or None if no leader is ready."""
        for node in self.nodes.values():
            consensus = getattr(node, "consensus", None)
            if consensus is not None and self.ledger.leader is consensus and node.raft.is_leader:
                return node
        return None

    def kill_node(self, node: SimulatedNode) -> None:
        place = next(place for place, each in self.nodes.items() if each is node)
        del self.nodes[place]
        self._record(f"{node.process.name} is killed")
        self.ledger.record_fault()
        node.kill()
        self.later(self.rng.uniform(*NODE_AWAY_S), self.start_node, place)

    # -- workers ---------------------------------------------------------------------------------

    def start_worker(self, place: int) -> None:
        process = Process(f"worker{place + 1}")

        def make() -> SimulatedWorker:
            return SimulatedWorker(self.app, process, self.turns, self._slots)

        worker = self.workers[place] = process.context.copy().run(make)
        process.spawn(worker.run())
        self._record(f"{process.name} starts")

    def kill_worker(self, worker: SimulatedWorker) -> None:
        place = next(place for place, each in self.workers.items() if each is worker)
        del self.workers[place]
        running = worker._runner.running.values() if worker._runner is not None else ()
        jobs = ", ".join(f"{run.kind.name} {run.key[0]}" for run in running)
        self._record(
            f"{worker.process.name} is killed" + (f" while it runs {jobs}" if jobs else "")
        )
        self.ledger.record_fault()
        worker.process.kill()
        self.later(self.rng.uniform(*WORKER_AWAY_S), self.start_worker, place)

    def start(self) -> None:
        for place in range(self._nodes_count):
            self.start_node(place)
        for place in range(self._workers_count):
            self.start_worker(place)

    def is_up(self) -> bool:
        return self.leader() is not None and all(
            worker.registered.is_set() for worker in self.workers.values()
        )

    def later(self, seconds: float, call: Callable[..., object], *arguments: Any) -> None:
        """Schedules a call on the test's clock, which includes skipped time."""
        variables = Process("").context
        variables.run(PROCESS.set, None)
        variables.run(SEES_SKIPPED_TIME.set, True)
        variables.run(self.loop.call_later, seconds, self._unless_stopped, call, *arguments)

    def _unless_stopped(self, call: Callable[..., object], *arguments: Any) -> None:
        if not self._is_stopped:
            call(*arguments)

    def stop(self) -> None:
        """Kills all processes, and prevents restarts."""
        if self._is_stopped:
            return
        self._is_stopped = True
        self.loop.clock.next_s = lambda: NEVER
        self.loop.clock.is_steady = lambda: True
        self.loop.clock.on_leap.remove(self._on_time_leap)
        with ExitStack() as stack:
            processes = [worker.process for worker in self.workers.values()]
            for process in (*processes, *(node.process for node in self.nodes.values())):
                stack.callback(process.kill)

    def close(self) -> None:
        """Stops the cluster, and closes its threads and files."""
        with ExitStack() as stack:
            stack.callback(self.loop.threads.close)
            stack.callback(self.turns.close)
            stack.callback(self.stop)
            for history in self._histories:
                stack.callback(history._writer_store.close)

    # -- time ------------------------------------------------------------------------------------

    def _is_cut(self, one: Process | None, other: Process | None) -> bool:
        """Returns whether a partition separates two processes. The test itself reaches all
        nodes."""
        cut = self.ledger.isolated
        if not cut or one is None or other is None or one is other:
            return False
        names = {node.process: node.settings.advertise for node in self.nodes.values()}
        return names.get(one) in cut or names.get(other) in cut

    def _next_s(self) -> float:
        ahead_s = NEVER
        if (leader := self.leader()) is not None:
            ahead_s = leader.next_s()
        for worker in self.workers.values():
            if worker._runner is not None:
                ahead_s = min(ahead_s, worker._runner.next_stop_s())  # type: ignore[attr-defined]
        return ahead_s

    def _on_time_leap(self, ahead_s: float) -> None:
        if (leader := self.leader()) is not None:
            leader.leapt()

    def _is_steady(self) -> bool:
        """Returns whether the cluster is idle until its next timer, so that time can be skipped."""
        ledger, now_s = self.ledger, self.loop.clock.awake_s
        cast = ledger.term, len(self.nodes), len(self.workers), len(ledger.isolated)
        if cast != self._topology:
            self._topology, self._disturbed_s = cast, now_s
        if len(ledger.entries) != self._entries:
            self._entries, self._changed_s = len(ledger.entries), now_s
        if not self.loop.network.is_calm():
            return False
        if now_s - max(self._changed_s, self._disturbed_s) > TIMEOUT_S:
            return True
        if now_s - self._disturbed_s < AFTER_FAULT_S:
            return False
        leader = self.leader()
        if leader is None or leader.consensus.tail or ledger._election is not None:
            return False
        if leader.consensus.applied_index < len(ledger.entries):
            return False
        if now_s - self._changed_s < RETRY_S and any(leader.ready_queues.lanes()):
            return False
        sessions = leader.registry.sessions
        return len(sessions) == len(leader.raft.state.tables.workers) == len(self.workers) and all(
            session.sink is not None for session in sessions.values()
        )
