"""Simulates days of a cluster in virtual time and without faults. The leader and its history are
the real code; the workers and the users' daily workload are simulated."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Any, ClassVar, cast

import msgspec

from chaos.sim.snapshot_storage import SETTINGS, SnapshotStorage
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.workers.connection_types import AttemptError
from cluster.history.job_rows_to_records import FinishedBatch
from cluster.history.pruning_and_merging import HistoryMaintenance
from cluster.history.sqlite_store import HistoryDatabase
from cluster.insight.forecast.child_job_discovery import live_runs
from cluster.insight.forecast.forked_forecast_runner import HistoryInput, read_history_input
from cluster.machine.commands import Command, JobGroup, PutSchedule, SubmitJobs
from cluster.machine.effects import Effects, Finished
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from quorate.testing.simulation.cluster import Cluster
from quorate.testing.simulation.replicated_log import SimRaftGroup

MINUTE_S, HOUR_S, DAY_S = 60, 3_600, 86_400
MIDNIGHT_MS = 20_255 * DAY_S * 1_000
WRITE_ROWS = 2_000
WORKER_TTL_MS = 10 * DAY_S * 1_000  # The workers never fail, and send no heartbeats.

# For each task: the median run time in seconds, and the sigma of its log-normal distribution.
TASKS = {
    "send": (6.0, 0.8), "call": (20.0, 0.5), "render": (150.0, 0.6), "extract": (600.0, 0.1),
    "transform": (200.0, 0.5), "load": (900.0, 0.1), "report": (240.0, 0.2),
    "night": (5_400.0, 0.05),
}  # fmt: skip
MAILS = (1, 1, 1, 1, 1, 2, 4, 8, 12, 12, 10, 8, 8, 10, 12, 12, 10, 8, 6, 4, 3, 2, 1, 1)  # per min


class Worker:
    """A simulated worker that also acts as the node's end of its connection."""

    def __init__(self, day: Day, slots: int) -> None:
        self._day, self._slots = day, slots
        self.id, self._lives = 0, True

    async def begin(self) -> None:
        spec = WorkerSpec("w", self._slots, ("*",), tuple(self._day.tasks))
        registry = self._day.node.registry
        self.id, _ = await registry.register(spec, 0, [], cast(Any, self))
        registry.grant(self.id, self._slots)

    async def leave(self) -> None:
        self._lives = False
        await self._day.node.registry.leave(self.id)

    async def go_home(self) -> None:
        """Drain the worker, so that it finishes its running jobs and takes no new ones."""
        await self._day.node.registry.drain(self.id)

    def send_jobs(self, jobs: AssignedJobs) -> None:
        for job in jobs.rows():
            median_s, spread = self._day.tasks[job.name]
            run_s = median_s * self._day.rng.lognormvariate(0, spread)
            fails = self._day.rng.random() < self._day.fails.get(job.name, 0.0)
            self._day.loop.call_later(run_s, self._end, job.job_id, job.attempt, fails)

    def _end(self, job_id: int, attempt: int, fails: bool) -> None:
        if self._lives:
            self._day.node.process.spawn(self._tell(job_id, attempt, fails))

    async def _tell(self, job_id: int, attempt: int, fails: bool) -> None:
        registry = self._day.node.registry
        if fails:
            await registry.fail(self.id, [AttemptError(job_id, attempt, "Timeout", "no answer")])
        else:
            await registry.complete(self.id, [job_id], [attempt], [b"1"], None)
        registry.grant(self.id, 1)

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None  # Ignore all other messages from the node.


class Day:
    """One simulated node with an office's workload. `asked` lists the hours of the last day at
    which a forecast is made, each with the number of workers that remain from then on."""

    tasks: ClassVar[Mapping[str, tuple[float, float]]] = TASKS
    fails: ClassVar[Mapping[str, float]] = {}  # Failure probability by task.
    asked: ClassVar[tuple[tuple[int, int], ...]] = ((9, 10), (12, 6))

    def __init__(self, cluster: Cluster[SnapshotStorage], seed: int) -> None:
        self.loop, self.rng, folder = cluster.loop, Random(seed), cluster.folder
        self.ledger = SimRaftGroup(self.loop, Random(seed), 1)
        storage = partial(SnapshotStorage, self.ledger, self.fail)
        settings = SETTINGS | {"worker_ttl_seconds": WORKER_TTL_MS / 1000}
        (self.node,) = cluster.add_nodes("n", 1, storage, **settings)
        self.node.storage.rng = self.rng
        cluster.on_built = lambda node: node.raft.on_effects(self.observe)
        self._finished: list[tuple[int, list[Finished]]] = []
        self._rows = 0
        self._store = HistoryDatabase(folder / "history.sqlite")
        self._upkeep = HistoryMaintenance(folder / "history.sqlite", self._store, 0, self.node.wall)
        self.workers: list[Worker] = []
        self.crew: list[Worker] = []  # Workers that run for only a part of the day.

    def fail(self, text: str) -> None:
        raise AssertionError(text)

    def observe(self, effects: Effects, index: int) -> None:
        if effects.jobs_finished:
            self._finished.append((index, list(effects.jobs_finished)))
            self._rows += len(effects.jobs_finished)
            if self._rows >= WRITE_ROWS:
                self._write(index)

    def _write(self, index: int) -> None:
        ended, self._finished, self._rows = FinishedBatch.of(self._finished), [], 0
        crews = self.node.history.worker_counts
        self._store.write(ended, index, durable=False, complete_to=index, also=(crews.write,))
        crews.on_committed()

    def past(self) -> HistoryInput:
        """Flush the history and return the forecast input that it provides now."""
        self._write(self.node.raft.applied_index)
        while self._upkeep.step():
            pass
        return read_history_input(
            self._store, self.node.raft.now_ms, live_runs(self.node.raft.state)
        )

    def close(self) -> None:
        self._upkeep.close()
        self._store.close()

    # -- workload ---------------------------------------------------------------------------------

    async def begin(self, workers: int) -> None:
        self.node.boot()
        while not self.node.raft.is_leader:
            self.ledger.want_election()
            await asyncio.sleep(1)
        await asyncio.sleep(5)
        for _ in range(workers):
            worker = Worker(self, 4)
            await self.node.process.spawn(worker.begin())
            self.workers.append(worker)
        await self.settle()

    async def settle(self) -> None:
        """Create the limits and schedules before the first job is submitted."""
        await self.say(SetLimit("queue", "api", concurrency=3))
        for name, spec, every_s, first_s in (
            ("hourly", JobSpec("report", "reports"), HOUR_S, HOUR_S),
            ("nightly", JobSpec("night", "reports", 6), DAY_S, 18 * HOUR_S),
        ):
            first_ms = MIDNIGHT_MS + first_s * 1_000
            await self.say(PutSchedule(name, spec, b"1", "", every_s * 1_000, first_ms))

    async def say(self, command: Command) -> None:
        await self.node.proposer.propose(command)

    async def submit(self, spec: JobSpec, jobs: int) -> None:
        if jobs:
            group = JobGroup(spec, [b"1"] * jobs)
            await self.node.parts.submissions.submit_command(SubmitJobs([group]))

    async def live(self, until_s: float) -> None:
        while self.loop.time() < until_s:
            await self.minute(*divmod(int(self.loop.time()) % DAY_S // MINUTE_S, 60))
            await asyncio.sleep(MINUTE_S - self.loop.time() % MINUTE_S)

    async def minute(self, hour: int, minute: int) -> None:
        """Submit the users' jobs for this minute of the day."""
        await self.submit(JobSpec("send", "mail"), self.about(MAILS[hour]))
        if not minute and hour in (7, 11):
            await self.submit(JobSpec("call", "api"), 1_700)
        if (hour, minute) == (8, 0):
            await self.submit(JobSpec("render", "bulk", 8), 5_000)
        if (hour, minute) == (11, 30):
            await self.say(workflow("import", 400))

    def about(self, jobs: int) -> int:
        """Return a random count whose mean is `jobs`."""
        return sum(self.rng.random() < 0.5 for _ in range(2 * jobs))


def workflow(name: str, items_count: int) -> SubmitWorkflow:
    """Return a workflow of three steps, whose middle step has one job per item."""
    items = msgspec.json.encode(list(range(items_count)))
    one = (b"1",)
    return SubmitWorkflow(name, (
        StepPlan("extract", JobSpec("extract", "etl"), one),
        StepPlan("transform", JobSpec("transform", "etl"), one, (), (Edge(0),), items=items),
        StepPlan("load", JobSpec("load", "etl"), one, (), (Edge(1),)),
    ))  # fmt: skip
