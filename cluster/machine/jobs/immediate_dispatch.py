"""Immediate dispatch: assigns jobs in the log entry that creates them, so they start after one
commit.

The leader does not know their ids yet, so these commands refer to the jobs by position or
schedule.
"""

from __future__ import annotations

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.command_results import AssignedIds, Result, Settled, Submitted
from cluster.machine.commands import AssignJobs, AssignNew, AssignRun, AssignSubmitted
from cluster.machine.effects import Effects
from cluster.machine.jobs.assign_and_complete import assign_jobs
from cluster.machine.state import State


@reduces(AssignNew)
def assign_new(state: State, command: AssignNew, effects: Effects) -> Result:
    result = _assign(state, command.worker_id, [*state.new_jobs[: command.count]], effects)
    if isinstance(result, AssignedIds):
        state.new_jobs = state.new_jobs[command.count :]
    return result


@reduces(AssignSubmitted)
def assign_submitted(state: State, command: AssignSubmitted, effects: Effects) -> Result:
    results, ids = state.results, list[int]()
    for offset in command.offsets:
        result = results[-offset] if 0 < offset <= len(results) else None
        if type(result) is Submitted and not result.replayed:
            ids += range(result.first, result.first + result.count)
    return _assign(state, command.worker_id, [*dict.fromkeys(ids)], effects)


@reduces(AssignRun)
def assign_run(state: State, command: AssignRun, effects: Effects) -> Result:
    schedule = state.tables.schedules.get(command.schedule_id)
    job = state.tables.jobs.row(schedule.last_job_id) if schedule is not None else None
    is_new = job is not None and not job.attempt and job.created_ms == state.now_ms
    return _assign(
        state, command.worker_id, [job.id] if job is not None and is_new else [], effects
    )


def _assign(state: State, worker_id: int, ids: list[int], effects: Effects) -> Result:
    """Returns the ids of the jobs that started, or the reason why the worker takes none."""
    result = assign_jobs(state, AssignJobs(worker_id, ids), effects)
    if not isinstance(result, Settled):
        return result
    if not result.refused:
        return AssignedIds(ids)
    refused = set(result.refused)
    return AssignedIds([job_id for job_id in ids if job_id not in refused])
