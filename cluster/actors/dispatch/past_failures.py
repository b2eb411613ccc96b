"""Finds the workers on which a job has failed, so that its retry can go to the others."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.actors.dispatch.failed_releases import FAILURES
from cluster.actors.workers.session import Session
from cluster.machine.tables import JobEntry
from cluster.machine.workers.worker_sets import Workers


def failed_workers(job: JobEntry | None, sessions: Mapping[int, Session]) -> Workers:
    if job is None or not job.failures or job.extra is None:  # A retry by hand resets the count.
        return 0
    workers = 0
    for attempt in job.extra.attempts or ():
        if attempt.outcome in FAILURES and attempt.worker_id in sessions:
            workers |= sessions[attempt.worker_id].bit
    return workers
