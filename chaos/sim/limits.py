"""Simulates jobs with limit keys and GPUs while an operator changes limits and circuit breakers.

Leaders die while jobs hold capacity under a limit. The checker verifies that no limit is exceeded
as a result, and that all capacity is released in the end.
"""

import asyncio
from collections import Counter
from functools import partial

from msgspec.structs import replace

from chaos.sim.checkers import Checker
from chaos.sim.client import REQUEST_TTL_MS, RETRY, TIMEOUT_MS, SimClient, Unanswered
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.machine.base.command_results import Result, Submitted
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.effects import Effects
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import (
    AMOUNT_SCALE,
    RESOURCE_PREFIX,
    ResourceReservations,
    Wants,
)
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetBreaker, SetLimit
from cluster.machine.stored.limits.rows import NO_RATE, Limit, LimitSubject
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.tables import Job
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

CUSTOMERS = ("c1", "c2", "c3")
# The first two start one job at a time. The others start several jobs of a block in one entry.
RATES = [rate_of(count, 1_000, burst) for count, burst in ((10, 0), (30, 0), (100, 0), (10, 8))]
BURST_JOBS = 20
GPUS = 2
LABELS = {RESOURCE_PREFIX + "gpu": str(GPUS)}  # of every worker
WANTS = (None, None, *(Wants((("gpu", amount * AMOUNT_SCALE),)) for amount in (1, GPUS)))


class KeyedClient(SimClient):
    """Submits jobs with a random customer as their limit key, or without a key."""

    async def _submit(self) -> None:
        rng = self.world.rng
        self._requests += 1
        key, count = f"{self.name}-{self._requests}", rng.randint(1, 12)
        command = SubmitJobs([self._group(key, count)], key, self._requests, REQUEST_TTL_MS)
        sets = [
            KeySet((JobKey("customer", name, rng.randint(1, 3)),), rng.choice(WANTS))
            for name in CUSTOMERS
        ]
        keyed = KeyJobs(sets, [rng.randint(0, len(sets)) for _ in range(count)])
        await self._send(key, command, keyed)

    async def _send(self, key: str, command: SubmitJobs, keyed: KeyJobs) -> None:
        world = self.world
        world.requested(key, len(command.groups[0].payloads))
        result = None
        while result is None:
            node = self._leader()
            try:
                result = await self._call(node, partial(_submit, node, command, keyed))
            except NotLeader, OutcomeUnknown, Overloaded, Unanswered:
                await asyncio.sleep(world.rng.uniform(0.02, 0.3))
        assert isinstance(result, Submitted), result
        ids = result.ids or list(range(result.first, result.first + result.count))
        world.acknowledged(key, ids)
        self._jobs = (self._jobs + ids)[-60:]


class BurstClient(KeyedClient):
    """Submits urgent batches under a rate with a burst. Each job also has a rate limiter of its
    own, because every start prunes the limiters of other subjects."""

    async def _work(self) -> None:
        while not self.stopped:
            await self.insist(SetLimit("key", "visitor", rate=RATES[0]))
            await self.insist(SetLimit("task", "work", rate=rate_of(100, 1_000, BURST_JOBS)))
            await self._submit()
            await asyncio.sleep(self.world.rng.uniform(2, 5))
            # Without rates, admission takes other paths.
            await self.insist(SetLimit("key", "visitor", rate=NO_RATE))
            await self.insist(SetLimit("task", "work", rate=NO_RATE))
            await asyncio.sleep(self.world.rng.uniform(1, 5))

    async def _submit(self) -> None:
        self._requests += 1
        key = f"{self.name}-{self._requests}"
        names = [f"{key}/{position}" for position in range(BURST_JOBS)]
        spec = JobSpec("work", "default", 1, 2, RETRY, TIMEOUT_MS)
        group = JobGroup(spec, [name.encode() for name in names])
        command = SubmitJobs([group], key, self._requests, REQUEST_TTL_MS)
        sets = [KeySet((JobKey("visitor", name, 1),)) for name in names]
        await self._send(key, command, KeyJobs(sets, [*range(1, BURST_JOBS + 1)]))


async def _submit(node: SimNode, command: SubmitJobs, keyed: KeyJobs) -> Result:
    return await node.parts.submissions.submit_command(command, keyed)


class LimitOperator(SimClient):
    """Keeps changing limits and circuit breakers. No limit is so low that jobs never finish."""

    async def _work(self) -> None:
        rng = self.world.rng
        while not self.stopped:
            most = rng.choice((0, 1, 2, 5))
            rate = rng.choice(RATES)
            subject = rng.choice(
                [("key", "customer", ""), ("key", "customer", "c1"), ("queue", "mail", ""),
                 ("task", "send", "")]
            )  # fmt: skip
            fair_by = rng.choice(("", "customer")) if subject[0] == "queue" else None
            sticky_by = None if fair_by is None else "customer" if most != 1 else ""
            limit = SetLimit(*subject, most, rng.choice((None, rate)), rng.randint(0, 3), fair_by)  # type: ignore[arg-type]
            await self.insist(replace(limit, sticky_by=sticky_by))
            await asyncio.sleep(rng.uniform(1, 5))
            name = rng.choice(CUSTOMERS)
            await self.insist(SetLimit("key", "customer", name, breaker=3, probe_ms=1_000))
            await self.insist(SetBreaker("key", "customer", name, rng.random() < 0.7))
            await asyncio.sleep(rng.uniform(1, 5))


class LimitsKept(Checker):
    """Checks limits by counting the running jobs after every entry, independently of the node."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._running: Counter[LimitSubject] = Counter()
        self._limits: dict[LimitSubject, Limit] = {}
        self._starts: dict[LimitSubject, list[int]] = {}
        self._setbacks = 0
        self._open: set[LimitSubject] = set()  # The open circuit breakers.

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        state = node.raft.state
        self._look_at_workers(state, index)
        self._look_at_breakers(state, effects, index)
        running = Counter(
            subject
            for worker in state.tables.workers.values()
            for job_id in worker.running
            for subject in _subjects(state, state.tables.jobs[job_id])
        )
        limits = {s: limit for s in running if (limit := _limit_of(state, s)) is not None}
        for subject, limit in limits.items():
            most, before = limit.concurrency, self._running[subject]
            # One entry may assign jobs and then lower the limit.
            is_new = limit != self._limits.get(subject) or state.setbacks != self._setbacks
            if most and not is_new and running[subject] > max(most, before):
                self._world.fail(f"{running[subject]} of {subject} run at {index}, {most} may")
            self._count_starts(state, effects, subject, limit, is_new)
        self._running, self._limits, self._setbacks = running, limits, state.setbacks

    def _look_at_workers(self, state: State, index: int) -> None:
        for worker in state.tables.workers.values():
            wanted = [state.tables.job_keys.wants(job_id) for job_id in worker.running]
            taken = sum(amount for wants in wanted if wants for _, amount in wants.resources)
            if taken > GPUS * AMOUNT_SCALE:
                self._world.fail(f"worker {worker.id} gives {taken} of its GPUs at {index}")

    def _look_at_breakers(self, state: State, effects: Effects, index: int) -> None:
        """Check that an entry starts at most one probe job under a breaker that stays open."""
        still = self._open & state.tables.breakers.open.keys()
        self._open = set(state.tables.breakers.open)
        for breaker in still:
            began = [
                job.id
                for job in effects.jobs_assigned
                if LimitSubject("key", *breaker[1:]) in _subjects(state, job)
            ]
            if len(began) > 1:
                self._world.fail(f"{began} try at once at {index}, and {breaker} is open")

    def _count_starts(
        self, state: State, effects: Effects, subject: LimitSubject, limit: Limit, is_new: bool
    ) -> None:
        """Check rate limits. Limit keys, whose jobs have costs, are left to the machine's tests."""
        if subject.kind == "key" or not limit.rate.count:
            return
        since_ms = state.now_ms - limit.rate.period_ms
        starts = [] if is_new else [at for at in self._starts.get(subject, ()) if at > since_ms]
        starts += [
            state.now_ms for job in effects.jobs_assigned if subject in _subjects(state, job)
        ]
        self._starts[subject] = starts
        if not is_new and len(starts) > limit.rate.count + limit.rate.burst:
            self._world.fail(f"{len(starts)} of {subject} started within {limit.rate}")

    def at_end(self) -> None:
        for node in self._world.nodes.values():
            keys = node.raft.state.tables.job_keys
            if keys.running:
                self._world.fail(f"{node.name}: places are still taken: {keys.running}")
            if (
                keys.reservations != ResourceReservations()
                or node.raft.state.tables.breakers.probes
            ):
                self._world.fail(
                    f"{node.name}: resources are still booked, or somebody still tries"
                )


def _subjects(state: State, job: Job) -> list[LimitSubject]:
    spec = job.spec_row.spec
    named = [LimitSubject("queue", spec.queue), LimitSubject("task", spec.name)]
    return named + [key.subject for key in state.tables.job_keys.of(job.id)]


def _limit_of(state: State, subject: LimitSubject) -> Limit | None:
    limits = state.tables.limits
    if subject.kind == "key":
        return limits.of_key(subject)
    found = limits.find(subject)
    return None if found.is_default else found
