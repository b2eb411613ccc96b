"""Expires jobs that have waited too long for a worker of the release that they require."""

from __future__ import annotations

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.command_results import PerJob, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.commands import ExpireOfRelease
from cluster.machine.jobs.create_cancel_expire import end_waiting
from cluster.machine.state import State
from cluster.machine.workers.job_requirements import release_of

ENDED_AT_ONCE = 500


@reduces(ExpireOfRelease)
def expire_of_release(state: State, command: ExpireOfRelease, effects: Effects) -> Steps[Result]:
    """Fail the listed jobs, except those that are no longer ready or now require another
    release."""
    codes = list[int]()
    for start in range(0, len(command.job_ids), ENDED_AT_ONCE):
        if start:
            yield
        some = command.job_ids[start : start + ENDED_AT_ONCE]
        for job_id, job in zip(some, state.own_all(some), strict=True):
            asked = release_of(state.tables.job_keys.wants(job_id))
            if job is None or job.state != lifecycle.READY or asked != command.release:
                codes.append(int(Rejected.NOT_READY))
                continue
            end_waiting(state, job, "expired", command.message, effects)
            codes.append(0)
    return PerJob(codes)
