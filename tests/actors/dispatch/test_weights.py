"""Tests that queues share busy workers in proportion to their weights."""

import asyncio
import random
from collections import Counter

import pytest
from actor_rig import SPEC, Rig, virtual
from msgspec.structs import replace

from cluster.machine.commands import JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet


@pytest.mark.parametrize("is_keyed", [False, True])
@virtual
async def test_a_queue_gets_running_time_in_proportion_to_its_weight(is_keyed: bool) -> None:
    """The weighted queue's jobs arrive later and run twice as long as the other queue's."""
    rig, rng = Rig(), random.Random(5)
    await rig.lead([rig.dispatcher])
    await rig.proposer.propose(SetLimit("queue", "paid", weight=3))
    worker_id, sink = await rig.worker(4, replace(SPEC, queues=("*",)))
    for queue in ("free", "paid"):
        group = SubmitJobs([JobGroup(JobSpec("work", queue), [b"null"] * 400)])
        keyed = KeyJobs([KeySet((JobKey("a", "b"),))], [1] * 400) if is_keyed else None
        await rig.submissions.submit_command(group, keyed)
    ends: list[tuple[float, int, int]] = []
    seen, ran_s = 0, Counter[str]()
    for _ in range(400):
        await asyncio.sleep(0.01)
        for job in sink.jobs[seen:]:
            runs_s = (2 if job.job_id > 400 else 1) * rng.uniform(0.9, 1.1)
            ends.append((asyncio.get_running_loop().time() + runs_s, job.job_id, job.attempt))
            ran_s["paid" if job.job_id > 400 else "free"] += runs_s
        seen = len(sink.jobs)
        ends.sort()
        at_s, job_id, attempt = ends.pop(0)
        await asyncio.sleep(max(at_s - asyncio.get_running_loop().time(), 0))
        await rig.registry.complete(worker_id, [job_id], [attempt], None, None)
        rig.registry.grant(worker_id, 1)
    assert ran_s["paid"] / ran_s["free"] == pytest.approx(3, rel=0.1)
    await rig.proposer.propose(SetLimit("queue", "paid", weight=0))
    await asyncio.sleep(0.1)
    assert not rig.ready.has_weights
    await rig.resign()
