"""The real dispatcher with workers that run their jobs by themselves."""

import asyncio
from collections import Counter
from random import Random

import pytest
from actor_rig import FakeSink, Rig
from limit_mixes import grant_with_result

from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.workers.rows import WorkerSpec


class Site:
    """Each job belongs to a party, which is also its customer."""

    def __init__(self, *settings: SetLimit, is_streaming: bool = False) -> None:
        self.is_streaming = is_streaming
        self.rig, self.rng, self.settings = Rig(), Random(1), settings
        self.starts = Counter[str]()
        self.jobs: dict[int, tuple[str, float]] = {}
        self.running: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Site:
        rig = self.rig
        await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
        await rig.proposer.propose(OpenAccess(Key("first", b"1" * 32, "admin"), b"node"))
        keys = [AddKey(Key(n, b"2" * 32, "submitter", tenant=n)) for n in ("red", "blue", "green")]
        await rig.proposer.propose_all([*keys, *self.settings])
        return self

    async def __aexit__(self, *error: object) -> None:
        for task in self.running:
            task.cancel()
        assert not self.rig.duties.restarts_total
        await self.rig.resign()

    async def submit(
        self,
        party: str,
        count: int,
        seconds: float = 1,
        gpu: int = 0,
        api: str = "",
        cost: int = 1,
        db: str = "",
        expires_at_ms: int = 0,
        **spec,
    ) -> int:
        first = self.rig.raft.state.next_job_id
        self.jobs |= dict.fromkeys(range(first, first + count), (party, seconds))
        shared = [JobKey("api", api, cost)] if api else []
        second = [JobKey("db", db)] if db else []
        keys = KeySet(
            (*shared, JobKey("customer", party), *second), Wants((("gpu", gpu),)) if gpu else None
        )
        job_spec = JobSpec(**{"name": "work", **spec})
        jobs = SubmitJobs([JobGroup(job_spec, [b"null"] * count, expires_at_ms=expires_at_ms)])
        await self.rig.submissions.submit_command(jobs, KeyJobs([keys], [1] * count))
        return first

    async def worker(self, slots: int, *queues: str, task: str = "work") -> int:
        labels, sink = {"resource.gpu": "4"}, FakeSink()
        sink.send_jobs = lambda jobs: self.running.extend(
            asyncio.create_task(self._run(worker_id, job.job_id, job.attempt))
            for job in jobs.rows()
        )
        spec = WorkerSpec("w", slots, queues or ("default",), tuple(task.split()), labels)
        worker_id, _ = await self.rig.registry.register(spec, 0, [], sink)
        self.rig.registry.grant(worker_id, slots)
        return worker_id

    async def _run(self, worker_id: int, job_id: int, attempt: int) -> None:
        party, seconds = self.jobs[job_id]
        self.starts[party] += 1
        await asyncio.sleep(seconds * self.rng.uniform(0.8, 1.2))
        if self.is_streaming:  # The credit arrives before the result is committed.
            grant_with_result(self.rig, worker_id, job_id, attempt)
        if party == "failing":
            error = AttemptError(job_id, attempt, "ValueError", "", retry_after_ms=100)
            await self.rig.registry.fail(worker_id, [error])
        else:
            await self.rig.registry.complete(worker_id, [job_id], [attempt], None, None)
        if not self.is_streaming:
            self.rig.registry.grant(worker_id, 1)

    async def ratio(self, one: str, other: str, seconds: float):
        await asyncio.sleep(seconds)
        return pytest.approx(self.starts[one] / max(self.starts[other], 1), rel=0.25)
