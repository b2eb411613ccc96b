"""Runs endless backlogs that compete for pools and limits on the real dispatcher.

To record `limit_mixes_baseline.json`, run this file with the sources of 0.5.0 and their
`tests/actors` in PYTHONPATH. It prints the work of each random mix.

Each mix runs for ten virtual minutes. No backlog of the top priority may wait for half of that
time, and the mixes must average 95 % of the baseline's work.
"""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, field
from random import Random

from actor_rig import FakeSink, Rig

from cluster.machine.commands import JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.testing.simulation.virtual_time_loop import run_virtual

MIXES = 500
SECONDS = 600
SUBMITTED_AT_ONCE = 400


def grant_with_result(rig: Rig, worker_id: int, job_id: int, attempt: int) -> None:
    """Return a job's slot as the worker stream does, before the result is committed."""
    credit = 1
    if hasattr(rig.ready, "withheld_credit"):  # 0.5.0 has none.
        session = rig.registry.sessions[worker_id]
        credit -= rig.ready.withheld_credit.withhold(rig.raft.state, session, [(job_id, attempt)])
    rig.registry.grant(worker_id, credit)


@dataclass
class Backlog:
    queue: str
    pool: int
    priority: int
    seconds: float
    keys: tuple[str, ...] = ()
    task: str = "work"
    starts_s: list[float] = field(default_factory=list, repr=False)

    @property
    def longest_wait_s(self) -> float:
        gaps = zip([0, *self.starts_s], [*self.starts_s, SECONDS], strict=True)
        return max(end - start for start, end in gaps)

    def has(self, limit: SetLimit) -> bool:
        return limit.name in (*self.keys, self.task, self.queue, self.queue.partition(".")[0])


class Mix:
    """One to three pools, one to four limits of any kind, and three to seven backlogs."""

    def __init__(self, seed: int) -> None:
        rng = self.rng = Random(seed)
        self.pools = [rng.choice([1, 2, 4, 8]) for _ in range(rng.randint(1, 3))]
        kinds = ["key", "key", "key", "key", "task", rng.choice(["task", "queue", "tenant"])]
        chosen = rng.sample(kinds, rng.randint(1, 4))
        self.limits = [self._limit(kind, number) for number, kind in enumerate(chosen)]
        priorities = [1, 5, 5] if seed % 2 else [5]
        self.backlogs = [self._backlog(n, rng.choice(priorities)) for n in range(rng.randint(3, 7))]
        self.exceeded: list[SetLimit] = []
        self._jobs: dict[int, Backlog] = {}
        self._running = Counter[str]()
        self._last_starts_s: dict[str, float] = {}
        self._tasks: list[asyncio.Task[None]] = []

    def _limit(self, kind: str, number: int) -> SetLimit:
        name = {"tenant": "red", "queue": "red.q0"}.get(kind, f"{kind}{number}")
        if self.rng.random() < 1 / 3:
            return SetLimit(kind, name, rate=rate_of(1, self.rng.choice([2_000, 5_000]), 0))
        return SetLimit(kind, name, concurrency=self.rng.choice([1, 1, 2, 4]))

    def _backlog(self, number: int, priority: int) -> Backlog:
        rng = self.rng
        own = rng.sample(self.limits, min(len(self.limits), rng.choice([0, 1, 1, 2, 3])))
        return Backlog(
            queue=f"red.q{number}",
            pool=rng.randrange(len(self.pools)),
            priority=priority,
            seconds=rng.choice([3, 10, 30]),
            keys=tuple(sorted(each.name for each in own if each.kind == "key")),
            task=next((each.name for each in own if each.kind == "task"), "work"),
        )

    @property
    def work(self) -> float:
        """The seconds of work that have started."""
        return sum(len(each.starts_s) * each.seconds for each in self.backlogs)

    @property
    def starved(self) -> list[Backlog]:
        """The backlogs of the top priority that started nothing for half of the run."""
        top = min(each.priority for each in self.backlogs)
        urgent = [each for each in self.backlogs if each.priority == top]
        return [each for each in urgent if each.longest_wait_s > SECONDS / 2]

    @property
    def longest_standstill_s(self) -> float:
        starts_s = sorted(at for each in self.backlogs for at in each.starts_s)
        return Backlog("", 0, 0, 0, starts_s=starts_s).longest_wait_s

    def run(self) -> Mix:
        run_virtual(self._run())
        return self

    async def _run(self) -> None:
        rig = self.rig = Rig()
        await rig.lead([rig.dispatcher])
        await rig.proposer.propose(OpenAccess(Key("first", b"1" * 32, "admin"), b"node"))
        tenant = AddKey(Key("red", b"2" * 32, "submitter", tenant="red"))
        await rig.proposer.propose_all([tenant, *self.limits])
        self._began_s = asyncio.get_running_loop().time()
        for pool, slots in enumerate(self.pools):
            workers = 2 if slots > 2 else 1
            for _ in range(workers):
                await self._add_worker(pool, slots // workers)
        for backlog in self.backlogs:
            await self._submit(backlog)
            await asyncio.sleep(self.rng.random())
        await asyncio.sleep(SECONDS - self._now_s())
        for task in self._tasks:
            task.cancel()
        assert not rig.duties.restarts_total
        await rig.resign()

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time() - self._began_s

    async def _submit(self, backlog: Backlog) -> None:
        first = self.rig.raft.state.next_job_id
        self._jobs |= dict.fromkeys(range(first, first + SUBMITTED_AT_ONCE), backlog)
        spec = JobSpec(backlog.task, backlog.queue, backlog.priority)
        keys = KeySet(tuple(JobKey(name, "x") for name in backlog.keys))
        await self.rig.submissions.submit_command(
            SubmitJobs([JobGroup(spec, [b"null"] * SUBMITTED_AT_ONCE)]),
            KeyJobs([keys], [1] * SUBMITTED_AT_ONCE) if backlog.keys else None,
        )

    async def _add_worker(self, pool: int, slots: int) -> None:
        queues = tuple(each.queue for each in self.backlogs if each.pool == pool)
        tasks = tuple(sorted({each.task for each in self.backlogs}))
        sink = FakeSink()
        sink.send_jobs = lambda jobs: self._tasks.extend(
            asyncio.create_task(self._run_job(worker_id, job.job_id, job.attempt))
            for job in jobs.rows()
        )
        spec = WorkerSpec("w", slots, queues or ("none",), tasks)
        worker_id, _ = await self.rig.registry.register(spec, 0, [], sink)
        self.rig.registry.grant(worker_id, slots)

    async def _run_job(self, worker_id: int, job_id: int, attempt: int) -> None:
        backlog = self._jobs[job_id]
        backlog.starts_s.append(self._now_s())
        limits = [each for each in self.limits if backlog.has(each)]
        for limit in limits:
            self._count_start(limit)
        if len(backlog.starts_s) % SUBMITTED_AT_ONCE == SUBMITTED_AT_ONCE - 20:
            await self._submit(backlog)
        await asyncio.sleep(backlog.seconds * self.rng.uniform(0.7, 1.3))
        self._running.subtract(each.name for each in limits)
        grant_with_result(self.rig, worker_id, job_id, attempt)
        await self.rig.registry.complete(worker_id, [job_id], [attempt], None, None)

    def _count_start(self, limit: SetLimit) -> None:
        self._running[limit.name] += 1
        gap_ms = 1_000 * (self._now_s() - self._last_starts_s.get(limit.name, -SECONDS))
        self._last_starts_s[limit.name] = self._now_s()
        if limit.rate is None:
            is_exceeded = self._running[limit.name] > limit.concurrency
        else:
            is_exceeded = gap_ms < limit.rate.period_ms - 10  # Commit times vary.
        if is_exceeded:
            self.exceeded.append(limit)


if __name__ == "__main__":
    print(json.dumps([Mix(seed).run().work for seed in range(MIXES)]))
