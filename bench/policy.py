"""Measures queue policies (fairness, limits, circuit breakers) with a leader in this process.

The log commits immediately and the worker is a timer. Waiting times are measured in virtual time,
so they depend only on the leader's decisions and not on how busy the machine is.
"""

import asyncio
import gc
import itertools
import random
import time
from collections.abc import Sequence
from typing import NamedTuple

from bench.micro import replay
from bench.micro.leader import CountingSink, Leader
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.supervisor import Supervisor
from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyColumns
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import PROBE_MS
from quorate.testing.simulation.node_clock import SimClock

KEY = "customer"
BATCH = 1_000
REFUSED_S = 0.05  # The time that a call to an unavailable service takes to fail.


class TimedWorker(CountingSink):
    """A worker that completes each job after about `job_s`. `began` has each job's start time."""

    def __init__(self, leader: Leader, job_s: float) -> None:
        super().__init__()
        self.began: dict[int, float] = {}
        self._leader = leader
        self._job_s, self._rng = job_s, random.Random(1)
        self._tasks: set[asyncio.Task[None]] = set()

    def send_jobs(self, jobs: AssignedJobs) -> None:
        super().send_jobs(jobs)
        like, rest = jobs.columns()
        ids = [job_id for each in like for job_id in each.job_ids] + [job.job_id for job in rest]
        self.began.update(dict.fromkeys(ids, asyncio.get_running_loop().time()))
        for job_id in ids:
            task = asyncio.create_task(self._run([job_id]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run(self, ids: list[int]) -> None:
        await asyncio.sleep(self._job_s * self._rng.uniform(0.5, 1.5))
        leader = self._leader
        attempts = [self._attempt(job_id) for job_id in ids]
        await leader.registry.complete(leader.worker_id, ids, attempts, None, None)
        leader.registry.grant(leader.worker_id, len(ids))

    def _attempt(self, job_id: int) -> int:
        return self._leader.raft.state.tables.jobs[job_id].attempt


class Caller(TimedWorker):
    """A worker whose jobs fail until `back_s`. `called` has the times of the failed calls."""

    def __init__(self, leader: Leader, job_s: float, back_s: float) -> None:
        super().__init__(leader, job_s)
        self.called: list[float] = []
        self._back_s = back_s

    async def _run(self, ids: list[int]) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._back_s:
            await super()._run(ids)
            return
        self.called.append(now)
        await asyncio.sleep(REFUSED_S)
        leader = self._leader
        errors = [AttemptError(i, self._attempt(i), "ConnectError", "refused") for i in ids]
        await leader.registry.fail(leader.worker_id, errors)
        leader.registry.grant(leader.worker_id, len(ids))


async def submit(leader: Leader, customers: Sequence[str]) -> range:
    """Submit one job per customer, and return the ids. If all names are "", jobs have no key."""
    first = leader.raft.state.next_job_id
    for start in range(0, len(customers), BATCH):
        some = customers[start : start + BATCH]
        group = JobGroup(replay.SPEC, [replay.PAYLOAD] * len(some))
        if not some[0]:
            await leader.proposer.propose(SubmitJobs([group]))
            continue
        keyed = KeyColumns((KEY,), [[*some]])
        leader.proposer.propose_together([(SubmitJobs([group]), None), (keyed, None)])
        await leader.proposer.propose(SubmitJobs([]))
    return range(first, leader.raft.state.next_job_id)


async def shared(job_s: float) -> tuple[Leader, TimedWorker]:
    """Return a leader whose queue is shared fairly by customer, and a worker without credit."""
    leader = Leader(SimClock(asyncio.get_running_loop()))
    worker = leader.sink = TimedWorker(leader, job_s)
    await leader.lead()
    await leader.proposer.propose(SetLimit("queue", replay.SPEC.queue, fair_by=KEY))
    return leader, worker


async def neighbour(waiting: int, slots: int, jobs: int, every_s: float) -> list[float]:
    """Return the waiting times of one customer's jobs while another has `waiting` jobs queued."""
    leader, worker = await shared(0.2)
    await submit(leader, ["loud"] * waiting)
    leader.registry.grant(leader.worker_id, slots)
    await asyncio.sleep(1)
    asked: dict[int, float] = {}
    for _ in range(jobs):
        now = asyncio.get_running_loop().time()
        (job_id,) = await submit(leader, ["quiet"])
        asked[job_id] = now
        await asyncio.sleep(every_s)
    await asyncio.sleep(1)
    return [worker.began[job_id] - now for job_id, now in asked.items()]


class Outage(NamedTuple):
    """The calls that an unavailable service received, and the outcome of the jobs."""

    at_first: int  # Calls before the circuit breaker opened.
    probes_s: list[float]  # The interval before each later call.
    retries: int
    dead: int
    completed: int

    def holds(self, jobs: int, slots: int, breaker: int) -> bool:
        """Whether the breaker protected the service, only the calls before it opened counted as
        failures, and all jobs completed in the end."""
        return (
            self.at_first <= slots + breaker
            and min(self.probes_s) >= PROBE_MS / 1_000
            and self.retries < breaker
            and (self.completed, self.dead) == (jobs, 0)
        )


async def outage(jobs: int, slots: int, down_s: float, breaker: int) -> Outage:
    """Run `jobs` jobs that call a service that is down for the first `down_s` seconds."""
    leader = Leader(SimClock(asyncio.get_running_loop()))
    worker = leader.sink = Caller(leader, 0.1, down_s)
    await leader.lead()
    duties = Supervisor([Timekeeper(leader.raft, leader.proposer, leader.clock)], lambda _: None)
    duties.start()
    await leader.proposer.propose(SetLimit("task", replay.SPEC.name, breaker=breaker))
    await submit(leader, [""] * jobs)
    leader.registry.grant(leader.worker_id, slots)
    totals = leader.raft.state.totals
    async with asyncio.timeout(down_s + jobs):
        while totals.completed + totals.failed < jobs:  # noqa: ASYNC110
            await asyncio.sleep(1)
    await duties.stopped()
    called = worker.called
    pauses = [later - before for before, later in itertools.pairwise(called)]
    at_first = next((n for n, pause in enumerate(pauses, 1) if pause > 1), len(called))
    return Outage(at_first, pauses[at_first - 1 :], totals.retries, totals.failed, totals.completed)


async def jain(slots: int, few: int) -> float:
    """Return Jain's fairness index for two customers, one of which has ten times as many jobs. It
    is measured while both have pending jobs. 1 means equal shares, and 0.5 means one gets all."""
    leader, worker = await shared(0.1)
    many, others = await submit(leader, ["a"] * 10 * few), await submit(leader, ["b"] * few)
    leader.registry.grant(leader.worker_id, slots)
    await asyncio.sleep(3 * few * 0.1 / slots)
    until = worker.began[others[-1]]
    shares = [sum(worker.began.get(i, until + 1) <= until for i in ids) for ids in (many, others)]
    return sum(shares) ** 2 / (len(shares) * sum(share**2 for share in shares))


async def cpu_seconds(jobs: int, keys: int, slots: int, *, is_limited: bool) -> float:
    """Return this thread's CPU time to submit, assign and complete `jobs` jobs, `slots` at a time.
    With `is_limited`, each job has one of `keys` random keys, each with a limit of one."""
    rng, leader = random.Random(1), Leader()
    await leader.lead()
    if is_limited:
        await leader.proposer.propose(SetLimit("key", KEY, "", 1))
    customers = [f"c{rng.randrange(keys)}" if is_limited else "" for _ in range(jobs)]
    gc.collect()
    gc.disable()
    started, done, waves = time.thread_time(), 0, list[list[int]]()
    await submit(leader, customers)
    leader.registry.grant(leader.worker_id, slots)
    while done < jobs:
        await leader.sink.wait_for(done + 1)
        ids = list(leader.registry.held_attempts(leader.worker_id))
        waves.append(ids)
        await leader.registry.complete(leader.worker_id, ids, [1] * len(ids), None, None)
        done += len(ids)
        leader.registry.grant(leader.worker_id, len(ids))
        await asyncio.sleep(0)
    gc.enable()
    taken_s = time.thread_time() - started
    await leader.duties.stopped()
    if is_limited and any(len({customers[i - 1] for i in ids}) < len(ids) for ids in waves):
        raise RuntimeError("two jobs of one key ran at a time")
    return taken_s
