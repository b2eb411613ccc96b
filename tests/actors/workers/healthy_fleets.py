"""Runs healthy fleets whose jobs fail for other reasons, for ten minutes on the real dispatcher.

To record `healthy_fleets_baseline.json`, run this file with the sources of 0.6.0 and their
`tests/actors` in PYTHONPATH. It prints the outcomes of each trouble and seed.
"""

import asyncio
import json
from collections import Counter
from random import Random
from typing import NamedTuple

from actor_rig import FakeSink, Rig

from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.effects import Effects
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.testing.simulation.virtual_time_loop import run_virtual

TROUBLES = ("flaky", "bad_inputs", "outage", "busy_peer")
SEEDS = 50
SECONDS = 600
BAD_INPUTS = 100
# The workers, their slots, and the seconds of a job.
FLEETS = ((4, 8, 10), (2, 1, 0.5), (4, 1, 10), (2, 8, 5), (10, 2, 10), (2, 32, 30), (3, 2, 2))


class Outcomes(NamedTuple):
    completed: int  # within ten minutes
    dead: int  # once the backlog has ended
    expired: int


class Fleet:
    """A job's fate depends only on the seed, its id and its attempt, or on the time of an outage.
    The backlog is a little more than ten minutes of work, and its jobs expire after twelve."""

    def __init__(self, trouble: str, seed: int) -> None:
        rng = Random(seed)
        self.trouble = trouble
        self.seed = seed
        self.workers, self.slots, self.job_s = FLEETS[seed % len(FLEETS)]
        self.failure_rate = (0.7, 0.5, 0.2)[seed // len(FLEETS) % 3]
        self.fails_at_once = seed % 2 == 1 or trouble != "flaky"
        seconds = self.job_s
        if trouble == "flaky":
            attempts = sum(self.failure_rate**failures for failures in range(4))
            seconds *= attempts * (1 - self.failure_rate if self.fails_at_once else 1)
        self.jobs = round(1.05 * SECONDS * self.workers * self.slots / seconds)
        if trouble in ("bad_inputs", "busy_peer"):
            self.jobs += BAD_INPUTS
        self.first_bad = rng.choice([0, self.jobs // 10])
        self.outage_s = rng.uniform(30, 300)
        self.outage_end_s = self.outage_s + rng.choice([2, 5, 20])
        self.ended = Counter[str]()  # By the type of error.
        self.completed = 0
        self._long_jobs = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def run(self) -> Outcomes:
        run_virtual(self._run())
        dead = self.ended["Error"]
        return Outcomes(self.completed, dead, self.jobs - self.ended[""] - dead)

    async def _run(self) -> None:
        rig = self.rig = Rig()
        await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
        rig.raft.on_effects(self._note_ends, "jobs_finished")
        self._began_s = asyncio.get_running_loop().time()
        working = self.workers
        if self.trouble == "busy_peer":  # One worker is full of jobs that take an hour.
            self._long_jobs = self.slots
            await self._add_worker()
            await rig.submit(self.slots, JobSpec("work", timeout_ms=7_200_000))
            await asyncio.sleep(1)
            self.jobs = (self.jobs - BAD_INPUTS) * (working - 1) // working + BAD_INPUTS
            working -= 1
        for _ in range(working):
            await self._add_worker()
        expires_at_ms = rig.clock.now_ms() + 720_000
        group = JobGroup(JobSpec("work"), [b"null"] * self.jobs, expires_at_ms=expires_at_ms)
        await rig.proposer.propose(SubmitJobs([group]))
        await asyncio.sleep(SECONDS)
        self.completed = self.ended[""]
        await asyncio.sleep(SECONDS)
        for task in self._tasks:
            task.cancel()
        assert not rig.duties.restarts_total
        await rig.resign()

    def _note_ends(self, effects: Effects, index: int) -> None:
        self.ended.update(each.error_type for each in effects.jobs_finished)

    async def _add_worker(self) -> None:
        def start(jobs) -> None:
            for job in jobs.rows():
                task = asyncio.create_task(self._run_job(worker_id, job.job_id, job.attempt))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)

        sink = FakeSink()
        sink.send_jobs = start
        spec = WorkerSpec("w", self.slots, ("default",), ("work",))
        worker_id, _ = await self.rig.registry.register(spec, 0, [], sink)
        self.rig.registry.grant(worker_id, self.slots)

    def _fails(self, job_id: int, rng: Random) -> bool:
        if self.trouble == "flaky":
            return rng.random() < self.failure_rate
        if self.trouble == "outage":
            now_s = asyncio.get_running_loop().time() - self._began_s
            return self.outage_s <= now_s < self.outage_end_s
        return 0 < job_id - self._long_jobs - self.first_bad <= BAD_INPUTS

    async def _run_job(self, worker_id: int, job_id: int, attempt: int) -> None:
        rng = Random(f"{self.seed} {job_id} {attempt}")
        fails = self._fails(job_id, rng)
        seconds = self.job_s * rng.uniform(0.7, 1.3)
        if job_id <= self._long_jobs:
            seconds = 3_600
        await asyncio.sleep(0.01 if fails and self.fails_at_once else seconds)
        self.rig.registry.grant(worker_id, 1)
        if fails:
            await self.rig.registry.fail(worker_id, [AttemptError(job_id, attempt, "Error", "")])
        else:
            await self.rig.registry.complete(worker_id, [job_id], [attempt], None, None)


if __name__ == "__main__":
    print(json.dumps({t: [Fleet(t, seed).run() for seed in range(SEEDS)] for t in TROUBLES}))
