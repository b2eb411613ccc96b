"""Finds the work that keeps a job or workflow from being erased."""

from cluster.machine.state import State
from cluster.machine.stored.durable.tables.child_calls import CALLS
from cluster.machine.stored.jobs.tables.links import IN_ORDER
from cluster.machine.stored.workflows.rows import RUNNING
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS


def is_unfinished(state: State, work_id: int) -> bool:
    """Return whether this job or workflow waits, runs, or has an attempt that is being stopped."""
    tables = state.tables
    if (flow := tables.workflows.by_id.get(work_id)) is not None:
        return flow.state == RUNNING or tables.stopping.has_workflow(work_id)
    return work_id in tables.jobs or work_id in tables.stopping.by_job


def waiting_work(state: State, job_id: int) -> list[int]:
    """Return the ids of the jobs and workflows that a retry of this job would affect."""
    watchers = state.tables.watched.of(job_id)
    return [each.id for each in watchers if each.kind in (CALLS, IN_ORDER, WORKFLOWS)]
