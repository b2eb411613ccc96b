"""Finds the jobs that only a worker with the capability `types` may run.

Another worker would silently read such a job's values as plain JSON. The leader asks only when it
is about to send a job to such a worker, and then makes the job require `TYPES_LABEL`.
"""

from cluster.machine.state import State
from cluster.machine.tables import Job


def needs_types(state: State, job: Job) -> bool:
    """Return whether the job has a value that is wrong without its types."""
    return job.spec_row.spec.needs_types
