"""A dispatcher with workers and jobs, for tests of limits and placement."""

from actor_rig import SPEC, FakeSink, Rig
from msgspec.structs import replace

from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet

WORKER = replace(SPEC, queues=("*",))


async def submit(rig: Rig, customers: list[str], cost: int = 1, priority: int = 5) -> list[int]:
    """Submits one job for each customer. An empty name gives a job without a limit key."""
    sets = [KeySet((JobKey("customer", name, cost),)) for name in sorted({*customers} - {""})]
    places = [sets.index(KeySet((JobKey("customer", c, cost),))) + 1 if c else 0 for c in customers]
    group = JobGroup(JobSpec("work", priority=priority), [b"null"] * len(customers))
    result = await rig.submissions.submit_command(SubmitJobs([group]), KeyJobs(sets, places))
    return list(range(result.first, result.first + result.count))  # type: ignore[union-attr]


async def complete(rig: Rig, worker_id: int, sink: FakeSink, job_id: int) -> None:
    attempt = next(job.attempt for job in reversed(sink.jobs) if job.job_id == job_id)
    await rig.registry.complete(worker_id, [job_id], [attempt], None, None)
    rig.registry.grant(worker_id, 1)
