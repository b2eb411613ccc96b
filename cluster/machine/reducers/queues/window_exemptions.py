"""Decides which jobs may start outside the time windows of their queue, from level 19 on.

Work that has begun must be able to finish. So a begun durable function, an undo, and a workflow's
teardown or failure handler pass, and so do the jobs that they call. A function of another queue
does not take its calls past the windows, unless it cleans up.
"""

from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Tables


def passes_windows(tables: Tables, job_id: int) -> bool:
    """Return whether a live job is in a queue with windows, and is exempt from them."""
    entry = tables.jobs.find(job_id)
    if entry is None or (queue := entry.spec_row.spec.queue) not in tables.controls.windowed:
        return False
    job_ids = [job_id]
    seen = {job_id}
    for each in job_ids:
        is_clean_up = tables.loose_ends.is_undo(each) or _is_teardown(tables, each)
        if is_clean_up or _has_begun(tables, each, queue):
            return True
        callers = [row.job_id for row in tables.callers.callers_of(each) if row.job_id not in seen]
        seen.update(callers)
        job_ids += callers
    return False


def _is_teardown(tables: Tables, job_id: int) -> bool:
    """A failure handler is a teardown too."""
    return any(
        tables.workflows.by_id[watcher.id].plans[watcher.place].teardown_of is not None
        for watcher in tables.watched.of(job_id)
        if watcher.kind == WORKFLOWS and watcher.place >= 0
    )


def _has_begun(tables: Tables, job_id: int, queue: str) -> bool:
    function = tables.functions.find(job_id)
    job = tables.jobs.row(job_id)
    if job is None:  # A call that has outlasted its caller must finish before the undos can run.
        return job_id not in tables.jobs and bool(tables.callers.stopping_calls(job_id))
    if function is None or not job.attempt:
        return False
    return job.spec_row.spec.queue == queue or function.only_cleans_up()
