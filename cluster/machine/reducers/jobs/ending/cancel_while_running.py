"""Cancels running jobs while keeping their resources reserved until the attempt has really stopped.

The cancellation is acknowledged at once. The job's locks, concurrency slots and worker resources
stay taken, and it still counts as a run of its schedule, until the worker reports any outcome or is
removed. The leader's `FailureDetector` removes silent workers. A worker that only seems lost may
continue alongside the next attempt, but fencing rejects its reports.
"""

from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.jobs.cost_totals import (
    charge_failed_attempt,
    record_unreported_time,
    with_cost,
)
from cluster.machine.reducers.jobs.ending.side_data_for_history import with_side_data
from cluster.machine.reducers.jobs.finishing import end_functions, release_worker
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import release_unique
from cluster.machine.reducers.side_tables import (
    JOURNALS,
    LIMIT_KEYS,
    LOCK_REQUESTS,
    drop_side_data,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.stored.jobs.tables.stopping_jobs import Stopping
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job, Tables


def cancel_running(state: State, job: Job, reason: str, effects: Effects) -> None:
    """Mark a running job as cancelled, and move it to `stopping` until its worker confirms."""
    tables = state.tables
    finished = with_side_data(tables, Finished(job, state.now_ms, None, "cancelled", reason))
    record_unreported_time(state, job)
    if tables.workers.rates or tables.spending:
        charge_failed_attempt(state, job)
        finished = with_cost(tables, finished)
    effects.jobs_stopping.append((job.worker_id, job.id, job.attempt))
    effects.jobs_finished.append(finished)
    state.timers.release(job)
    tables.workers[job.worker_id].running.pop(job.id)
    schedule_id = ""
    if job.extra is not None:
        state.timers.release_extra(job.extra)
        schedule_id = job.extra.schedule_id
        if job.extra.unique_key:
            release_unique(state, job.extra, job.id)
    # The job keeps its limit keys and its locks until it has stopped.
    drop_side_data(tables, job.id, besides=(JOURNALS, LIMIT_KEYS, LOCK_REQUESTS))
    if tables.functions.by_job:
        end_functions(state, [job], effects)
    tables.jobs.remove(job.id)
    job.state = lifecycle.CANCELLED
    letter = DeadJob(job, state.now_ms, "cancelled", reason)
    tables.stopping.add(Stopping(letter, _cancelled_workflow_of(tables, job.id), schedule_id))


def _cancelled_workflow_of(tables: Tables, job_id: int) -> int:
    """Return the id of the job's workflow if the workflow is cancelled, or else 0. Such a workflow
    learns of the job's end at once, before the attempt has stopped."""
    for watcher in tables.watched.of(job_id) if tables.watched else ():
        if watcher.kind == WORKFLOWS:
            workflow = tables.workflows.by_id[watcher.id]
            return workflow.id if workflow.cancelled is not None else 0
    return 0


def release_schedule_run(state: State, job_id: int) -> None:
    """Let the schedule's next run start without waiting for this stopping job."""
    row = state.tables.stopping.by_job[job_id]
    if row.schedule_id:
        row.schedule_id = ""
        state.runs_ended.append(row.letter.job)


def record_stopped(state: State, job_id: int, attempt: int, worker_id: int) -> None:
    """Release a cancelled job's resources if this report is for its stopping attempt. `worker_id` 0
    accepts any worker."""
    row = state.tables.stopping.by_job.get(job_id)
    if row is None:
        return
    job = row.letter.job
    if job.attempt == attempt and worker_id in (0, job.worker_id):
        _release_resources(state, row)


def release_stopping_jobs(state: State, worker_id: int) -> None:
    """Release the resources of all attempts that a removed worker was stopping."""
    for job_id in sorted(state.tables.stopping.attempts_on_worker(worker_id)):
        _release_resources(state, state.tables.stopping.by_job[job_id])


def _release_resources(state: State, row: Stopping) -> None:
    tables, job = state.tables, row.letter.job
    release_schedule_run(state, job.id)
    tables.stopping.drop(row)
    release_worker(state, job)
    tables.count(job, lifecycle.RUNNING, -1)
    tables.job_keys.drop(job.id)
    tables.job_keys.freed.append(LimitSubject("queue", job.spec_row.spec.queue))
    tables.release_spec(job.spec_row)
    state.attempts_stopped.append(row)
