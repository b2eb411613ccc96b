"""Assigns follow-up jobs in the log entry that made them ready, which saves one commit."""

from __future__ import annotations

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.command_results import AssignedIds, Rejected, Result, Settled
from cluster.machine.commands import AssignJobs
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.assign_and_complete import assign_jobs
from cluster.machine.jobs.links.commands import AssignNext
from cluster.machine.jobs.storage import operations
from cluster.machine.state import State


def note(state: State, effects: Effects, ready_from: int) -> None:
    """Record the jobs that became ready because others ended.
    Jobs that were created in bulk are left to the dispatcher."""
    state.next_jobs += operations.ready_alone(state, effects, ready_from)


@reduces(AssignNext)
def assign_next(state: State, command: AssignNext, effects: Effects) -> Result:
    worker, live = state.tables.workers.get(command.worker_id), state.tables.jobs
    if worker is None:
        return Rejected.UNKNOWN_WORKER
    queues, tasks = worker.spec.queues, worker.spec.tasks
    wanted = [
        job_id
        for job_id in state.next_jobs
        if (job := live.row(job_id)) is not None
        and job.state == lifecycle.READY
        and job.kind.lane[1] in tasks
        and (job.kind.lane[0] in queues or "*" in queues)
    ][: command.count]
    result = assign_jobs(state, AssignJobs(command.worker_id, wanted), effects)
    if not isinstance(result, Settled):
        return result
    state.next_jobs = [job_id for job_id in state.next_jobs if job_id not in wanted]
    return AssignedIds([job_id for job_id in wanted if job_id not in result.refused])
