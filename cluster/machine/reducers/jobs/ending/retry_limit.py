"""Decides how many retries a running job has.

A job gets its options when it is submitted, and newer code may run it later. If that code declares
`max_retries=0`, a repeat is not safe there. The 0 therefore wins, unless the submission has set its
own `max_retries`. A worker lists such tasks in a label.
"""

import json

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.tables import Job
from quorate.wire.frames import NO_RETRIES_LABEL


def tasks_without_retries(state: State, worker_id: int) -> str:
    """Return the worker's tasks that declare `max_retries=0`, as a JSON array, or ""."""
    worker = state.tables.workers.get(worker_id)
    if worker is None or state.level < LEVEL_18:
        return ""
    return worker.spec.labels.get(NO_RETRIES_LABEL, "")


def retry_limit_of_spec(spec: JobSpec, without_retries: str) -> int:
    """`without_retries` is the result of `tasks_without_retries` for the jobs' worker."""
    if without_retries and spec.max_retries and not spec.has_own_retries:
        return 0 if json.dumps(spec.name) in without_retries else spec.max_retries
    return spec.max_retries


def retry_limit(state: State, job: Job) -> int:
    """Return the `max_retries` that applies to a running job."""
    return retry_limit_of_spec(job.spec_row.spec, tasks_without_retries(state, job.worker_id))


def record_retry_limit(state: State, job: Job, without_retries: str) -> None:
    """Store a declared 0 in a running job whose attempt fails, so that its dead letter shows why it
    was not retried."""
    tables, old_row = state.tables, job.spec_row
    if retry_limit_of_spec(old_row.spec, without_retries) != old_row.spec.max_retries:
        # The queue and the task stay, and so do their counts.
        job.spec_row = tables.intern_spec(replace(old_row.spec, max_retries=0))
        job.spec_row.jobs += 1
        tables.release_spec(old_row)
