"""Tests that a circuit breaker spares a service during a ten-minute outage and no job fails."""

import asyncio
from itertools import pairwise

import pytest
from actor_rig import SPEC, Rig, virtual
from msgspec.structs import replace

from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet

JOBS = 1_000
SLOTS = 20
OUTAGE_S = 600


@pytest.mark.parametrize("kind", ["task", "key"])
@virtual
async def test_a_breaker_only_probes_during_an_outage(kind: str) -> None:
    rig = Rig()
    await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
    names = ("task", "work") if kind == "task" else ("key", "api")
    await rig.proposer.propose(SetLimit(*names, breaker=5))  # type: ignore[arg-type]
    worker_id, sink = await rig.worker(SLOTS, replace(SPEC, queues=("*",)))
    group = JobGroup(JobSpec("work", max_retries=1), [b"null"] * JOBS)
    keyed = KeyJobs([KeySet((JobKey("api", "x"),))], [1] * JOBS)
    await rig.submissions.submit_command(SubmitJobs([group]), keyed)
    seen, down_until_s = 0, asyncio.get_running_loop().time() + OUTAGE_S
    calls: list[float] = []  # the times of the calls during the outage
    while rig.raft.state.totals.completed < JOBS:
        await asyncio.sleep(0.2)
        new, seen = sink.jobs[seen:], len(sink.jobs)
        now_s = asyncio.get_running_loop().time()
        ids, attempts = [job.job_id for job in new], [job.attempt for job in new]
        if now_s >= down_until_s:
            await rig.registry.complete(worker_id, ids, attempts, None, None)
        else:
            calls += [now_s] * len(new)
            errors = [
                AttemptError(i, a, "ConnectionError", "refused")
                for i, a in zip(ids, attempts, strict=True)
            ]
            await rig.registry.fail(worker_id, errors)
        if new:
            rig.registry.grant(worker_id, len(new))
        assert now_s < down_until_s + 120, "somebody waits for ever"
    first = [at for at in calls if at < calls[0] + 25]
    assert len(first) <= 25
    probes = calls[len(first) :]
    assert len(probes) in range(18, 21)
    assert all(later - sooner >= 30 for sooner, later in pairwise(probes))
    assert rig.raft.state.totals.failed == 0
    assert not len(rig.raft.state.tables.dead)
    await rig.resign()
