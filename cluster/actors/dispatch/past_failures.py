"""Finds the workers on which a job has failed, so that its retry can go to the others."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.dispatch.failed_releases import FAILURES
from cluster.actors.workers.session import Session
from cluster.machine.tables import JobEntry
from cluster.machine.workers.job_requirements import Wants
from cluster.machine.workers.worker_sets import Workers


def failed_workers(job: JobEntry | None, sessions: Mapping[int, Session]) -> Workers:
    if job is None or not job.failures or job.extra is None:  # A retry by hand resets the count.
        return 0
    workers = 0
    for attempt in job.extra.attempts or ():
        if attempt.outcome in FAILURES and attempt.worker_id in sessions:
            workers |= sessions[attempt.worker_id].bit
    return workers


def distrusted_workers(
    job: JobEntry | None, wants: Wants | None, pools: DispatchPools, sessions: Mapping[int, Session]
) -> Workers:
    """Return the workers that rest from another task, and must leave this job to a peer.

    Such a worker skips the backlog, so it reaches the job long before any peer. If it fails every
    task, it would use up the job's retries before a peer could show that the job is good.
    """
    if job is None:
        return 0
    workers = failed_workers(job, sessions)
    if job.failures >= job.spec_row.spec.max_retries:
        workers |= pools.rests.failing_others
    if not (workers := workers & pools.rests.workers):
        return 0
    lane = job.spec_row.lane
    suitable = pools.suitable(wants, pools.offering(lane, wants))
    if not suitable & pools.rests.peers:
        return 0
    return workers & suitable & ~pools.resting(lane, wants)
