"""The workloads with which `bench.growth` measures the cost of a job, from submission to result.

Workers take turns between their queues. A backlog keeps its
size, because each finished job is replaced by one of its kind.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from bench.micro.leader import Leader
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.machine import views
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants, meets_requirements
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.wire.parsing.app_release_label import RELEASE_LABEL

RELEASE = Wants(requires=((RELEASE_LABEL, "v2"),))
STICKY = "sticky, with a release"
REQUIREMENTS = {
    "plain": None,
    "release": RELEASE,
    "requires": Wants(requires=(("zone", "eu"),)),
    "avoids": Wants(avoids=(("zone", "us"),)),
    "prefers": Wants(prefers=(("zone", "eu"),)),
    "resources": Wants(resources=(("gpu", AMOUNT_SCALE),)),
    STICKY: RELEASE,
}
# The first half of the workers meets no requirement.
LABELS = (
    {"zone": "us", RELEASE_LABEL: "v1"},
    {"zone": "eu", RELEASE_LABEL: "v2", "resource.gpu": "1"},
)


@dataclass(frozen=True)
class Shape:
    queues: int = 1
    tasks: int = 1
    customers: int = 0  # If there are any, the queues are fair.
    workers: int = 4  # Each has one slot and a label of its own.
    has_private_queues: bool = False
    is_limited: bool = False  # Each queue runs one job at a time.
    backlog: int = 6_000


SHAPES: dict[str, tuple[int, Callable[[int], Shape]]] = {
    "queues": (3_000, lambda n: Shape(queues=n, backlog=3 * n)),
    "queues at their limit": (
        1_000,
        lambda n: Shape(queues=n, workers=2 * n + 4, is_limited=True, backlog=3 * n),
    ),
    "tasks": (300, lambda n: Shape(tasks=n, backlog=40 * n)),
    "tasks of a fair queue": (300, lambda n: Shape(tasks=n, customers=101, backlog=40 * n)),
    "customers": (20_000, lambda n: Shape(tasks=21, customers=n, backlog=3 * n)),
    "idle workers": (10_000, lambda n: Shape(workers=n, has_private_queues=True, backlog=0)),
    "busy workers": (10_000, lambda n: Shape(workers=n, has_private_queues=True, backlog=2 * n)),
}


class Workload:
    """A leader with workers and a backlog. It is also the connection of all workers."""

    def __init__(self, shape: Shape, requirement: str) -> None:
        self.shape = shape
        self.leader = Leader()
        self._wants = REQUIREMENTS[requirement]
        self._is_sticky = requirement == STICKY
        self._running: asyncio.Queue[int] = asyncio.Queue()
        self._numbers: dict[int, int] = {}  # By job id, what decides its queue, task and customer.

    def send_jobs(self, jobs: AssignedJobs) -> None:
        for job in jobs.rows():
            self._running.put_nowait(job.job_id)

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments: None

    async def prepare(self) -> None:
        shape, leader = self.shape, self.leader
        await leader.lead()
        options: dict[str, Any] = {"sticky_by": "customer"} if self._is_sticky else {}
        options |= {"fair_by": "customer"} if shape.customers else {}
        options |= {"concurrency": 1} if shape.is_limited else {}
        if options:
            limits = [SetLimit("queue", f"q{n}", **options) for n in range(shape.queues)]
            await leader.proposer.propose_all(limits)
        for start in range(0, shape.backlog, 500):
            await self._submit(range(start, min(start + 500, shape.backlog)))
        tasks = tuple(f"t{n}" for n in range(shape.tasks))
        for n in range(shape.workers):
            queues = ("q0", f"h{n}") if shape.has_private_queues else ("*",)
            labels = {"host": f"h{n}", **LABELS[2 * n // shape.workers]}
            spec = WorkerSpec(f"h{n}", 1, queues, tasks, labels)
            worker_id, _ = await leader.registry.register(spec, 0, [], self)
            leader.registry.grant(worker_id, 1)
        await self._settle()

    async def run(self, count: int) -> None:
        """Submit and complete `count` jobs, one at a time."""
        leader, state = self.leader, self.leader.raft.state
        for _ in range(count):
            if not self.shape.backlog:
                await self._submit_one(state.next_job_id)
            job = state.tables.jobs[self._running.get_nowait()]
            labels = state.tables.workers[job.worker_id].spec.labels
            assert meets_requirements(labels, self._wants or Wants())
            worker_id, number = job.worker_id, self._numbers.pop(job.id)
            assert not await leader.registry.complete(worker_id, [job.id], [1], None, None)
            leader.registry.grant(worker_id, 1)
            if self.shape.backlog:
                await self._submit_one(number)

    async def _submit_one(self, number: int) -> None:
        state = self.leader.raft.state
        await self._submit(range(number, number + 1))
        view = views.job(state, state.next_job_id - 1)  # The response says whether a worker fits.
        assert view is not None and not view.unmet
        await self._settle()

    async def _submit(self, numbers: range) -> None:
        shape, proposer = self.shape, self.leader.proposer
        self._numbers.update(enumerate(numbers, self.leader.raft.state.next_job_id))
        specs = [JobSpec(f"t{n % shape.tasks}", f"q{n % shape.queues}") for n in numbers]
        commands: list[Any] = [SubmitJobs([JobGroup(spec, [b"null"]) for spec in specs])]
        customers = shape.customers or 997 * self._is_sticky
        if customers or self._wants is not None:
            keys = [
                (JobKey("customer", f"c{n % customers}"),) if customers else () for n in numbers
            ]
            sets = [KeySet(each, self._wants) for each in keys]
            commands.append(KeyJobs(sets, [*range(1, len(sets) + 1)]))
        proposer.propose_together([(command, None) for command in commands])
        await proposer.propose(SubmitJobs([]))

    async def _settle(self) -> None:
        dispatcher = self.leader.dispatcher
        while not dispatcher.is_idle or dispatcher.is_assigning:  # noqa: ASYNC110
            await asyncio.sleep(0)
