"""Pins a job to a release of the user's code, which is stored as a required worker label."""

from __future__ import annotations

from cluster.machine.jobs.keys.limit_key_table import JobKeys, KeySet
from cluster.machine.workers.job_requirements import release_of, with_release


def ask_release(table: JobKeys, job_id: int, release: str) -> None:
    """Make a job that is not running require workers of this release. "" allows any release."""
    if not (release or table.placed):
        return
    wants = table.wants(job_id)
    if release_of(wants) == release:
        return
    keys, wants = table.of(job_id), with_release(wants, release)
    table.drop(job_id)
    if keys or wants is not None:
        table.put(job_id, KeySet(keys, wants))
