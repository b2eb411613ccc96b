"""A leader with a free worker, for tests of immediate dispatch."""

import asyncio

from actor_rig import SPEC, FakeSink, Rig

from cluster.machine.commands import (
    JobGroup,
)
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec


def work(count: int = 1, name: str = "work", queue: str = "default", at: int = 0) -> JobGroup:
    return JobGroup(JobSpec(name, queue), [b"null"] * count, at)


async def leading() -> Rig:
    rig = Rig()
    await rig.lead([rig.dispatcher])
    return rig


async def free_worker(rig: Rig, credit: int, spec: WorkerSpec = SPEC) -> tuple[int, FakeSink]:
    """Registers a worker and waits until the dispatcher has finished the resulting round."""
    worker = await rig.worker(credit, spec)
    await asyncio.sleep(0.01)
    return worker
