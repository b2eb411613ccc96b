"""Expires jobs that have waited too long for a worker of the release that they require."""

from cluster.machine.base.command_results import PerJobCodes, Rejected, Result
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.jobs.create_cancel_expire import fail_pending_job
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import ExpireOfRelease
from cluster.machine.stored.jobs.requirements import release_of

JOBS_PER_YIELD = 500


@reduces(ExpireOfRelease)
def expire_of_release(state: State, command: ExpireOfRelease, effects: Effects) -> Yielding[Result]:
    """Fail the listed jobs, except those that are no longer ready or now require another
    release."""
    codes = list[int]()
    for start in range(0, len(command.job_ids), JOBS_PER_YIELD):
        if start:
            yield
        chunk = command.job_ids[start : start + JOBS_PER_YIELD]
        for job_id, job in zip(chunk, state.mutable_jobs(chunk), strict=True):
            required_release = release_of(state.tables.job_keys.wants(job_id))
            if job is None or job.state != lifecycle.READY or required_release != command.release:
                codes.append(int(Rejected.NOT_READY))
                continue
            fail_pending_job(state, job, "expired", command.message, effects)
            codes.append(0)
    return PerJobCodes(codes)
