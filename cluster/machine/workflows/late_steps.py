"""Lets the running attempt of a step that has an undo outlast its workflow's timeout, because only
a result can be undone. The workflow then fails, even if that step was its last one. While it waits,
between attempts or inside a durable function, the step has the workflow's deadline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.create_cancel_expire import extra_of
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.time.replicated_timers import DEADLINE
from cluster.machine.workflows.commands import StepPlan
from cluster.machine.workflows.table import WORKFLOWS, Workflow


def lift_workflow_deadlines(state: State, job_ids: Sequence[int]) -> None:
    """Leave only the step's own `total_timeout` to those running jobs whose step has an undo."""
    tables = state.tables
    if state.level < LEVEL_18 or not job_ids or not tables.watched.has_any(job_ids):
        return
    for job in tables.jobs.rows_of(job_ids):
        extra = job.extra
        if extra is None or extra.deadline_timer is None or job.state != lifecycle.RUNNING:
            continue
        for _, plan in _steps_with_undo(state, job):
            _keep_own_deadline(state, job, plan)


def lift_deadline_unless_waiting(state: State, job: Job) -> bool:
    """At its deadline, let a running function go on if its waits have ended, and the deadline is
    only its workflow's. Return whether it goes on."""
    function = state.tables.functions.find(job.id) if state.level >= LEVEL_18 else None
    if function is None or function.waits or job.state != lifecycle.RUNNING:
        return False
    return any(
        extra_of(job).deadline_ms == flow.deadline_ms and _keep_own_deadline(state, job, plan)
        for flow, plan in _steps_with_undo(state, job)
    )


def _keep_own_deadline(state: State, job: Job, plan: StepPlan) -> bool:
    """Replace the job's deadline by the step's own. Return False if that would not extend it."""
    own_ms = plan.total_timeout_ms and job.created_ms + plan.total_timeout_ms
    if 0 < own_ms <= extra_of(job).deadline_ms:
        return False
    _set_deadline(state, job, own_ms)
    return True


def restore_workflow_deadline(state: State, job: Job) -> None:
    """Give a job its workflow's deadline back, because it begins to wait or its attempt ends."""
    if state.level < LEVEL_18 or job.extra is None:
        return
    for flow, _ in _steps_with_undo(state, job):
        function = state.tables.functions.find(job.id)
        if function is not None and function.cancellation() is not None:
            return  # Its clean-up has no deadline.
        # A failure handler that was created after the deadline never had it.
        is_bound = job.created_ms < flow.deadline_ms
        if is_bound and not 0 < job.extra.deadline_ms <= flow.deadline_ms:
            _set_deadline(state, job, flow.deadline_ms)


def _steps_with_undo(state: State, job: Job) -> Iterator[tuple[Workflow, StepPlan]]:
    for watcher in state.tables.watched.of(job.id):
        if watcher.kind == WORKFLOWS and watcher.place >= 0:
            flow = state.tables.workflows.by_id[watcher.id]
            if _may_outlast_timeout(plan := flow.plans[watcher.place]):
                yield flow, plan


def _set_deadline(state: State, job: Job, due_ms: int) -> None:
    extra = extra_of(job)
    if extra.deadline_timer is not None:
        state.timers.drop(extra.deadline_timer)
    extra.deadline_ms = due_ms
    extra.deadline_timer = state.timers.add(due_ms, DEADLINE, [job.id]) if due_ms else None


def _may_outlast_timeout(plan: StepPlan) -> bool:
    return plan.undo is not None and plan.has_job and plan.teardown_of is None


def has_late_step(state: State, flow: Workflow) -> bool:
    """Return whether a step has outlasted the workflow's timeout, and completed after it."""
    if state.level < LEVEL_18 or not flow.is_late(state.now_ms):
        return False
    return any(
        _may_outlast_timeout(plan) and 0 < step.started_ms < flow.deadline_ms <= step.ended_ms
        for plan, step in zip(flow.plans, flow.steps, strict=True)
        if step.state == lifecycle.COMPLETED and not step.marked
    )
