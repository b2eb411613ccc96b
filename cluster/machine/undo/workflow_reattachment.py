"""Reattaches a restored job to its workflow.

Steps and compensation jobs that the job's end had triggered are withdrawn if they have not started.
If compensation has started, the job is not restored: a refunded order must not be shipped.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from cluster.machine.jobs.links.notify_dependents_of_job_end import Watcher, revived
from cluster.machine.jobs.links.priority_inheritance import PENDING
from cluster.machine.workflows.table import RUNNING, WAITING, WORKFLOWS, Step, Workflow
from cluster.machine.workflows.which_failures_are_handled import would_begin_without

if TYPE_CHECKING:
    from cluster.machine.state import State


def have_begun(state: State, job_ids: Iterable[int]) -> list[int]:
    """Return those of these jobs that have started at least once or have ended."""
    rows = ((job_id, state.tables.jobs.get(job_id)) for job_id in job_ids)
    return [i for i, job in rows if job is None or job.attempt or job.state not in PENDING]


def can_rejoin(state: State, job_id: int, flow_id: int, place: int) -> bool:
    """Return whether the workflow can take this job back as a step, or as a step's undo (`place` <
    0)."""
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is None:
        return False
    if not _belongs_to_step(flow, job_id, place):
        return False
    if place < 0:
        return flow.steps[~place].undo != WAITING
    return flow.cancelled is None and not (flow.undoes and have_begun(state, undos_of(flow)))


def _belongs_to_step(flow: Workflow, job_id: int, place: int) -> bool:
    """Return whether the job still belongs to the step, which may have been restarted since."""
    step, is_group = flow.steps[max(place, ~place)], flow.plans[max(place, ~place)].is_group
    if place < 0:
        return job_id in step.undo_bad if is_group else step.undo_id == job_id
    return job_id in step.bad if is_group else step.job_id == job_id


def reattach_dead_letter(state: State, job_id: int, flow_id: int, place: int) -> bool:
    """Reattach a purged dead letter to its workflow. Return False if that is not possible."""
    flow = state.tables.workflows.by_id.get(flow_id)
    if flow is None:
        return False
    if place < 0 and flow.plans[~place].is_group:
        flow.steps[~place].undo_bad[job_id] = b""
    if not _belongs_to_step(flow, job_id, place):
        return False
    if place >= 0 and flow.plans[place].is_group:
        flow.steps[place].bad[job_id] = b""  # The dead letter holds the payload.
        state.tables.workflows.weigh(flow)
    state.tables.watched.add(job_id, Watcher(WORKFLOWS, flow_id, place))
    return True


def undos_of(flow: Workflow) -> list[int]:
    """Return the ids of the compensation jobs that the workflow has created so far."""
    found = list[int]()
    for step in flow.steps:
        found += [step.undo_id] if step.undo_id else []
        found += step.undo_bad
        found += [
            i for first, (count, _) in step.undo_runs.items() for i in range(first, first + count)
        ]
    return found


def rejoin(state: State, job_id: int, flow_id: int, place: int) -> tuple[list[int], list[int]]:
    """Reattach a restored job to its workflow. Return the jobs to cancel, which the workflow no
    longer watches, and the dependent jobs that have already started."""
    flow, watched = state.tables.workflows.by_id[flow_id], state.tables.watched
    needless, begun = list[int](), list[int]()
    if place >= 0:
        if flow.undoes:
            needless += _abort_compensation(state, flow)
        for later in state.tables.workflows.graphs[flow.id].followers[place]:
            if flow.steps[later].state == RUNNING and not would_begin_without(
                flow, later, (place,)
            ):
                _withdraw(state, flow, later, needless, begun)
        if flow.plans[place].is_group:
            flow.steps[place].bad[job_id] = b""  # The job holds the payload.
            state.tables.workflows.weigh(flow)
    watched.add(job_id, Watcher(WORKFLOWS, flow_id, place))
    revived(state, job_id)
    return needless, begun


def _withdraw(
    state: State, flow: Workflow, place: int, needless: list[int], begun: list[int]
) -> None:
    """Reset a step that started only because of the end that is being undone. If its job has
    already started, add the job to `begun` instead."""
    step = flow.steps[place]
    if not step.job_id or have_begun(state, (step.job_id,)):
        begun += [step.job_id] if step.job_id else step.runs
        return
    state.tables.watched.drop(step.job_id, Watcher(WORKFLOWS, flow.id, place))
    needless.append(step.job_id)
    flow.steps[place], flow.unjudged = Step(), True


def _abort_compensation(state: State, flow: Workflow) -> list[int]:
    """Abort a workflow's compensation, and return the compensation jobs to cancel."""
    watched, needless = state.tables.watched, undos_of(flow)
    for place, (plan, step) in enumerate(zip(flow.plans, flow.steps, strict=True)):
        if step.undo_id:
            watched.drop(step.undo_id, Watcher(WORKFLOWS, flow.id, ~place))
        for first, (count, _) in step.undo_runs.items():
            watched.drop_run(first)
            assert plan.undo is not None
            before = len(plan.undo.opening) + len(b'"job":')
            ids = range(first + count - 1, first - 1, -1)  # the latest was to be undone first
            step.done += [state.tables.jobs[i].payload[before:-1] for i in ids]
        step.undo, step.undo_id, step.undo_open, step.undo_runs = WAITING, 0, 0, {}
    flow.undoes = False
    return needless
