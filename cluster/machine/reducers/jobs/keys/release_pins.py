"""Restricts a job to the workers of one release."""

from cluster.machine.stored.jobs.requirements import release_of, with_release
from cluster.machine.stored.jobs.rows import KeySet
from cluster.machine.stored.jobs.tables.limit_keys import JobKeys

# Pins a job to a release of the user's code, which is stored as a required worker label.


def pin_release(table: JobKeys, job_id: int, release: str) -> None:
    """Make a job that is not running require workers of this release. "" allows any release."""
    if not (release or table.sets_with_requirements):
        return
    wants = table.wants(job_id)
    if release_of(wants) == release:
        return
    keys, wants = table.of(job_id), with_release(wants, release)
    if keys or wants is not None:
        table.swap(job_id, KeySet(keys, wants))
    else:
        table.drop(job_id)
