"""One simulated run of a cluster with its workers, clients and faults.

All randomness comes from one seeded generator and all time from the loop, so the seed determines
the run. `trace` hashes every event into a digest, which must be equal for two runs of a seed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, cast
from unittest.mock import patch

from msgspec.structs import replace

from chaos.sim.batches import BatchClient, Batches, BatchWorker
from chaos.sim.checkers import (
    Agreement,
    Attempts,
    Cancellations,
    Checker,
    Histories,
    Invariants,
    Liveness,
    NotEarly,
    Punctual,
    Queues,
    SameDigests,
    Submissions,
)
from chaos.sim.client import SimClient
from chaos.sim.fast_paths import BothWays, low_thresholds
from chaos.sim.harness import Simulation, run_simulation, shut_down, simulated_cluster
from chaos.sim.limits import LABELS, BurstClient, KeyedClient, LimitOperator, LimitsKept
from chaos.sim.mutual_exclusion import MutualExclusion, SlowWorker
from chaos.sim.nemesis import WRONG_MS_MAX, Nemesis
from chaos.sim.occurrences import Occurrences
from chaos.sim.operator import Operator, Reaper
from chaos.sim.rollout import Rollout
from chaos.sim.schedules import CALENDAR, LEAD_MS, Scene, few
from chaos.sim.snapshot_storage import SETTINGS, SimNode, SnapshotStorage
from chaos.sim.spilling import different_budgets
from chaos.sim.undo import UndoChecker, UndoClient
from chaos.sim.worker import SimWorker
from chaos.sim.workflows import FlowClient, Flows
from cluster.actors.alerts import evaluator
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.api.workers import stream_websocket
from cluster.machine.effects import Effects
from cluster.machine.reducers.workflows import advancing as items
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.testing.simulation.cluster import Cluster, Quorum
from quorate.testing.simulation.patch_running_loop import SimulatedLoop
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.replicated_log import SimRaftGroup
from quorate.wire.frames.from_node import Assignment

SETTLE_S = 600.0  # Everything must finish within this time after the faults.
LATE_REPORTS = 4
CLOCK_JUMP_MS = 10_000  # The clock guard's threshold, used in half of the runs.
OFFERS = (
    (("default", "mail"), ("work", "send")),
    (("default",), ("work", "send")),
    (("*",), ("work",)),
    (("mail",), ("send",)),
)


@dataclass
class Report:
    """How a run ended."""

    seed: int
    failures: list[str]
    digest: str
    entries: int
    elections: int
    jobs: int
    launched: int = 0  # Occurrences of schedules that ran.
    recorded: int = 0  # Occurrences that were recorded as not run.
    releases: tuple[int, int] = (0, 0)  # (release changes, refusals to run a release)
    tail: list[str] = field(default_factory=list)
    moments: list[str] = field(default_factory=list)  # Transitions at which leaders were killed.


class World(Simulation):
    """All parts of one run. A part that finds a violation calls `fail`, which ends the run."""

    loop: SimulatedLoop

    def __init__(
        self,
        cluster: Cluster[SnapshotStorage],
        seed: int,
        nodes: int,
        echo: bool,
        stage: Callable[[Random], Scene],
        rolls: bool = False,
        wanders: bool = False,
        flows: bool = False,
        limits: bool = False,
        batches: bool = False,
        undo: bool = False,
        fast_paths: bool = True,
    ) -> None:
        super().__init__(cluster.loop, echo)
        self.cluster, self.leader = cluster, cluster.leader
        cluster.trace, cluster.on_built = self.trace, self._watch_node
        self.loop.network.latency_s = self.wire_s
        self.seed = seed
        self.fast_paths = fast_paths
        self.rng = Random(seed)
        # Idle clusters, busy ones and overloaded ones have different bugs.
        self.wanders = wanders  # Whether all clocks jump ahead together, by up to five hours.
        self.load = self.rng.choice((0.05, 1.0, 3.0, 3.0))  # requests per second and client
        self.slots_max = self.rng.choice((2, 8))
        self.scene = stage(self.rng)
        cluster.clock.epoch_ms = self.scene.moment_ms - LEAD_MS
        self.schedules = {entry.id: entry for entry in self.scene.entries}
        self.days: dict[str, frozenset[int]] = {CALENDAR: frozenset()}
        self.guard_ms = self.rng.choice((0, CLOCK_JUMP_MS))  # 0 disables the guard.
        self.ledger = SimRaftGroup(cast(Any, Quorum(self.loop)), self.rng, nodes)
        self.rollout = Rollout(self) if rolls else None  # Only with two releases.
        storage = partial(SnapshotStorage, self.ledger, self.fail, self.guard_ms, self.rollout)
        members = cluster.add_nodes("n", nodes, storage, fast_paths=fast_paths, **SETTINGS)
        self.nodes = {node.id: node for node in members}
        self.workers: list[SimWorker] = []
        self.reaper: Reaper | None = None  # Only in scenes without workers.
        self.users = SimulatedProcess(
            "users"
        )  # The place of all workers and clients on the network.
        self.requests: dict[str, int] = {}
        self.acked: dict[str, list[int]] = {}
        self.acked_cancels: dict[int, None] = {}
        self.undone: dict[int, bool] = {}  # job id -> whether its undo is still possible
        self.hours_jumped = 0  # One-hour clock jumps, which can expire undo entries.
        self.truly_done: dict[tuple[int, int], None] = {}
        self.peaceful = False
        self.front = 0  # the newest log entry that any node has applied
        self._started: dict[tuple[int, int], str] = {}
        self._ended_s: dict[tuple[str, int], float] = {}  # (node, job id) -> time of its last end
        self._digests = SameDigests(self)
        self.occurrences = Occurrences(self)
        self._agreement = Agreement(self)
        self._punctual = Punctual(self)
        self._queues = Queues(self)
        self.liveness = Liveness(self)
        self._unsettled = [self.liveness.unsettled]
        self.checkers: list[Checker] = [
            Submissions(self), Attempts(self), Cancellations(self), NotEarly(self),
            self.occurrences, Invariants(self), Histories(self), self._digests, self._agreement,
            self._punctual, self._queues, self.liveness,
        ]  # fmt: skip
        if not rolls:  # This twin begins at the highest feature level.
            self.checkers.append(BothWays(self))
        self._has_flows = flows  # Whether clients use workflows and locks.
        self._has_limits = limits
        self.held = MutualExclusion(self) if flows or limits else None
        if self.held is not None:
            self.checkers.append(self.held)
        self.batches = Batches(self) if batches else None
        self._has_undo = undo

    # -- events ----------------------------------------------------------------------------------

    def _watch_node(self, node: SimNode) -> None:
        def trace_role(leads: bool) -> None:
            self.trace(f"{'leads' if leads else 'resigns'} {node.name} epoch {node.raft.epoch}")

        node.raft.on_leadership(trace_role)
        node.raft.on_effects(partial(self.observe, node))

    def checking_pushes(self) -> AbstractContextManager[object]:
        """Fails the run if a node sends a worker an attempt that is not assigned to it."""
        send_jobs = stream_websocket.WorkerConnection.send_jobs

        def send_checked(sink: stream_websocket.WorkerConnection, jobs: AssignedJobs) -> None:
            for job in jobs.rows():
                row = sink.node.raft.state.tables.jobs.get(job.job_id)
                if row is None or (row.attempt, row.worker_id) != (job.attempt, sink.worker_id):
                    self.fail(f"a node pushes {(job.job_id, job.attempt)}: not assigned")
            send_jobs(sink, jobs)

        return patch.object(stream_websocket.WorkerConnection, "send_jobs", send_checked)

    def observe(self, node: SimNode, effects: Effects, index: int) -> None:
        """Called when a node applies an entry. The checkers see only the first application."""
        self._digests.applied(node, index)
        for job_id in effects.jobs_finished.job_ids():
            self._ended_s[node.name, job_id] = self.loop.time()
        if index != self.front + 1:
            return
        self.front = index
        state = node.raft.state
        self.trace(f"entry {index} by {node.name} digest {state.digest:08x} now {state.now_ms}")
        if effects.schedules_due:
            self.nemesis.schedules_due(node)
        if self.reaper is not None:
            self.reaper.feed(effects)
        for job in effects.jobs_assigned:
            self.trace(f"  assigned to w{job.worker_id}: {job.id}.{job.attempt}")
        for finished in effects.jobs_finished:
            job = finished.job
            self.trace(f"  ended {job.id}.{job.attempt} {job.state} {finished.error_type}")
        for checker in self.checkers:
            checker.on_entry(node, effects, index)

    def restored(self, node: SimNode, index: int) -> None:
        self._digests.applied(node, index)

    def requested(self, key: str, count: int) -> None:
        self.requests[key] = count

    def acknowledged(self, key: str, ids: list[int]) -> None:
        self.acked[key] = ids

    def cancelled(self, job_id: int) -> None:
        self.acked_cancels[job_id] = None

    async def wait_for_job(self, node: SimNode, job_id: int, timeout_s: float) -> None:
        """Wait for a job as a client's long poll does. Fail if the node wakes the client although
        the job has not ended there, or lets the wait time out although it has."""
        began_s = self.loop.time()
        is_woken = await node.waiters.finished(job_id, timeout_s)
        ended_s = self._ended_s.get((node.name, job_id), -1.0)
        if is_woken:
            self.trace(f"waited for {job_id} at {node.name}")
            if ended_s < began_s and job_id in node.raft.state.tables.jobs:
                self.fail(f"{node.name} woke a client before job {job_id} had ended")
        elif began_s < ended_s < self.loop.time():
            self.fail(f"{node.name} did not wake a client when job {job_id} ended")

    def backfilled(self, schedule_id: str, backfill_id: int, nominals: list[int]) -> None:
        """Record the nominal times of an acknowledged backfill."""
        self.occurrences.backfills[schedule_id, backfill_id] = nominals

    def started(self, worker: SimWorker, job: Assignment) -> None:
        """Record the start of an attempt, and fail if another worker has also started it."""
        key = (job.job_id, job.attempt)
        self.trace(f"  {worker.name} starts {key}")
        before = self._started.setdefault(key, worker.name)
        if before != worker.name:
            self.fail(f"attempt {key} was started by {before} and by {worker.name}")
        if self.held is not None:
            self.held.started(job)

    def produced(self, key: tuple[int, int], outcome: str) -> None:
        self.truly_done[key] = None

    # -- queries ---------------------------------------------------------------------------------

    def wire_s(self) -> float:
        """Return a random network latency."""
        slow = self.rng.random() < 0.02 and not self.peaceful
        return self.rng.uniform(0.05, 0.4) if slow else self.rng.uniform(0.0002, 0.003)

    def reachable(self, node: SimNode) -> bool:
        return not self.loop.network.is_cut(self.users, node.process)

    def true_now_ms(self) -> int:
        return self.cluster.clock.now_ms()

    def latest_now_ms(self) -> int:
        """Return the latest replicated time of any node, or the true time if that is later."""
        known = [node.raft.state.now_ms for node in self.nodes.values()]
        return max(self.true_now_ms(), *known)

    def any_worker(self) -> SimWorker | None:
        living = [worker for worker in self.workers if worker.alive]
        return self.rng.choice(living) if living else None

    def plan_run(self, job: Assignment) -> str:
        """Choose the outcome of an attempt."""
        if self.peaceful:
            return "done"
        outcomes = ("done", "fail", "fatal", "hang", "release")
        return self.rng.choices(outcomes, (80, 10, 2, 4, 4))[0]

    async def quietly(self, work: Awaitable[Any]) -> None:
        """Await an operator's request, and do not retry if it fails."""
        try:
            await work
        except NotLeader, OutcomeUnknown, Overloaded:
            self.trace("an operator's request failed")

    # -- workers and clients ---------------------------------------------------------------------

    def add_worker(self) -> None:
        self.workers = [worker for worker in self.workers if worker.alive]
        number = len(self._names) + 1
        self._names.append(f"worker{number}")
        queues, tasks = OFFERS[(number - 1) % len(OFFERS)]
        spec = WorkerSpec(self._names[-1], self.rng.randint(1, self.slots_max), queues, tasks)
        self._employ(spec)

    def _employ(self, spec: WorkerSpec) -> None:
        kind = SlowWorker if self.held is not None else SimWorker
        kind = kind if self.batches is None else BatchWorker
        if self._has_limits:
            spec = replace(spec, labels=LABELS)
        self.workers.append(kind(self, spec.name, spec))

    def worker_left(self, worker: SimWorker) -> None:
        self.trace(f"{worker.name} left")

    async def run(self, minutes: float, clients: int) -> None:
        """Inject faults for `minutes`, then run without faults until everything has finished."""
        self._names: list[str] = []
        for node in self.nodes.values():
            node.boot()
        operator = Operator(self, self.rng.choice((0.0, 0.2, 1.0)))
        users: list[SimClient] = [operator]
        if self.scene.manned:
            for _ in range(len(OFFERS)):
                self.add_worker()
            users += [SimClient(self, f"c{number}") for number in range(clients)]
        else:
            self.reaper = Reaper(self)
        users += self._more_users(clients)
        self.nemesis = nemesis = Nemesis(self)
        if self.rollout is not None:
            self.rollout.begin()
        watch = self.loop.create_task(self._watch(), name="watch")
        await asyncio.sleep(minutes * 60)
        self.peaceful = True
        self.trace("peace")
        if self.rollout is not None:
            self.rollout.finish()
        nemesis.mend()
        for user in users:
            user.stopped = True
        await asyncio.gather(*(user.task for user in users), nemesis.task)
        # An entry or request in flight may carry the time of a wrong clock.
        latest_ms = self.latest_now_ms() + self.wanders * WRONG_MS_MAX
        if latest_ms > max(node.wall.now_ms() for node in self.nodes.values()):
            nemesis.set_clocks(latest_ms)
        if self.scene.manned:
            self.staff()
        if self.rollout is not None:
            await self.rollout.raised()
        await self._settle(("live jobs",))
        if (leader := self.leader()) is not None:
            self.occurrences.before_deletion(leader)
        await operator.delete_all()
        await self._settle(())
        await self._settle(())  # Wait half a second more for the histories' delayed writes.
        watch.cancel()
        for checker in self.checkers:
            checker.at_end()

    def _more_users(self, clients: int) -> Sequence[SimClient]:
        if self._has_limits:
            self.checkers.append(LimitsKept(self))
            return [
                LimitOperator(self, "warden"),
                BurstClient(self, "burst"),
                *(KeyedClient(self, f"k{n}") for n in range(clients)),
            ]
        if self.batches is not None:
            self.checkers.append(self.batches)
            return [BatchClient(self, f"b{number}") for number in range(clients)]
        if self._has_undo:
            self.checkers.append(UndoChecker(self))
            return [UndoClient(self, f"r{number}") for number in range(clients)]
        if not self._has_flows:
            return list[SimClient]()
        users = [FlowClient(self, f"f{number}") for number in range(clients)]
        self.checkers.append(flows := Flows(self, users))
        self._unsettled.append(flows.unsettled)
        return users

    def staff(self) -> None:
        """Make sure that some worker serves every queue and task, so that all jobs can finish."""
        self.workers = [worker for worker in self.workers if worker.alive and not worker.draining]
        queues, tasks = OFFERS[0]
        if not any((w.spec.queues, w.spec.tasks) == (queues, tasks) for w in self.workers):
            self._names.append("steward")
            self._employ(WorkerSpec("steward", 8, queues, tasks))

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            self._agreement.look()
            self._punctual.look()
            self._queues.look()

    def haunt(self, worker: SimWorker) -> None:
        """Send late reports for a crashed worker's attempts. They go to any leader without a
        connection, like the reports of workers that use plain HTTP."""
        for job_id, attempt in worker.running:
            for _ in range(LATE_REPORTS):
                delay_s = self.rng.uniform(0.1, 6.0)
                self.loop.call_later(delay_s, self._report_late, job_id, attempt)

    def _report_late(self, job_id: int, attempt: int) -> None:
        leader = self.leader()
        if leader is not None:
            output = b"%d.%d" % (job_id, attempt)
            self.produced((job_id, attempt), "done")
            work = leader.registry.complete(0, [job_id], [attempt], [output], None)
            leader.process.spawn(self.quietly(work))

    async def _settle(self, ignored: tuple[str, ...]) -> None:
        deadline_s = self.loop.time() + SETTLE_S
        while self.loop.time() < deadline_s:
            await asyncio.sleep(0.5)
            # A worker may learn only now that it was drained during the faults.
            self.workers = [worker for worker in self.workers if worker.alive]
            unsettled = [problem for ask in self._unsettled for problem in ask()]
            if not any(p for p in unsettled if not p.startswith(ignored)):
                return

    def moments(self) -> list[str]:
        flows = [checker for checker in self.checkers if isinstance(checker, Flows)]
        return [moment for checker in flows for moment in checker.moments.met]

    def report(self) -> Report:
        submitted, rollout = len(self.acked), self.rollout
        return Report(
            self.seed, list(self.failures), self.digest.hexdigest(), len(self.ledger.entries),
            self.ledger.elections, submitted, *self.occurrences.totals(),
            (rollout.changes, rollout.refusals) if rollout is not None else (0, 0),
            list(self.tail), self.moments(),
        )  # fmt: skip


def run_seed(
    seed: int,
    minutes: float = 2.0,
    nodes: int = 3,
    clients: int = 3,
    echo: bool = False,
    stage: Callable[[Random], Scene] = few,
    rolls: bool = False,
    wanders: bool = False,
    flows: bool = False,
    limits: bool = False,
    batches: bool = False,
    undo: bool = False,
    fast_paths: bool = True,
) -> Report:
    """Simulate one seed. The run passed if the report lists no failures."""
    with simulated_cluster() as cluster:
        world = World(
            cluster, seed, nodes, echo, stage, rolls, wanders, flows, limits, batches, undo,
            fast_paths,
        )  # fmt: skip
        with (
            low_thresholds(),
            different_budgets(),
            world.checking_pushes(),
            patch.object(items, "READ_AT_ONCE", 2),
            patch.object(evaluator, "REST", 0),  # Its pauses would depend on real CPU time.
        ):
            story, close = world.run(minutes, clients), partial(shut_down, cluster)
            return run_simulation(world, story, world.report, close, ("quorate", "aiohttp"))
