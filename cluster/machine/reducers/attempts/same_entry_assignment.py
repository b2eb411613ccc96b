"""Immediate dispatch: assigns jobs in the log entry that creates them, so they start after one
commit.

The leader does not know their ids yet, so these commands refer to the jobs by position or
schedule.
"""

from cluster.machine.base.command_results import AssignedIds, Rejected, Result, Settled, Submitted
from cluster.machine.commands import AssignJobs, AssignNew, AssignRun, AssignSubmitted
from cluster.machine.effects import Effects
from cluster.machine.reducers.attempts.assign_and_complete import assign_jobs
from cluster.machine.reducers.jobs.storage import create_delay_discard
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import AssignNext


@reduces(AssignNew)
def assign_new(state: State, command: AssignNew, effects: Effects) -> Result:
    result = _assign_to_worker(
        state, command.worker_id, [*state.new_jobs[: command.count]], effects
    )
    if isinstance(result, AssignedIds):
        state.new_jobs = state.new_jobs[command.count :]
    return result


@reduces(AssignSubmitted)
def assign_submitted(state: State, command: AssignSubmitted, effects: Effects) -> Result:
    """Assign jobs that earlier commands of this entry have created."""
    results, ids = state.results, list[int]()
    for offset in command.offsets:
        result = results[-offset] if 0 < offset <= len(results) else None
        if type(result) is Submitted and not result.replayed:
            ids += range(result.first, result.first + result.count)
    return _assign_to_worker(state, command.worker_id, [*dict.fromkeys(ids)], effects)


@reduces(AssignRun)
def assign_run(state: State, command: AssignRun, effects: Effects) -> Result:
    schedule = state.tables.schedules.get(command.schedule_id)
    job = state.tables.jobs.row(schedule.last_job_id) if schedule is not None else None
    is_new = job is not None and not job.attempt and job.created_ms == state.now_ms
    return _assign_to_worker(
        state, command.worker_id, [job.id] if job is not None and is_new else [], effects
    )


def _assign_to_worker(state: State, worker_id: int, ids: list[int], effects: Effects) -> Result:
    """Returns the ids of the jobs that started, or the reason why the worker takes none."""
    result = assign_jobs(state, AssignJobs(worker_id, ids), effects)
    if not isinstance(result, Settled):
        return result
    if not result.refused:
        return AssignedIds(ids)
    refused = set(result.refused)
    return AssignedIds([job_id for job_id in ids if job_id not in refused])


# -- follow-up jobs --------------------------------------------------------------------------------
# Assigns follow-up jobs in the log entry that made them ready, which saves one commit.


def note_follow_ups(state: State, effects: Effects, ready_from: int) -> None:
    """Record the jobs that became ready because others ended.
    Jobs that were created in bulk are left to the dispatcher."""
    state.unblocked_jobs += create_delay_discard.ready_individually(state, effects, ready_from)


@reduces(AssignNext)
def assign_next(state: State, command: AssignNext, effects: Effects) -> Result:
    worker, live = state.tables.workers.get(command.worker_id), state.tables.jobs
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    queues, tasks = worker.spec.queues, worker.spec.tasks
    candidates = [
        job_id
        for job_id in state.unblocked_jobs
        if (job := live.row(job_id)) is not None
        and job.state == lifecycle.READY
        and job.spec_row.lane[1] in tasks
        and (job.spec_row.lane[0] in queues or "*" in queues)
        and job.spec_row.lane[0] not in state.tables.controls.windowed  # The dispatcher decides.
    ][: command.count]
    result = assign_jobs(state, AssignJobs(command.worker_id, candidates), effects)
    if not isinstance(result, Settled):
        return result
    state.unblocked_jobs = [job_id for job_id in state.unblocked_jobs if job_id not in candidates]
    return AssignedIds([job_id for job_id in candidates if job_id not in result.refused])
