"""Lets a begun step that has an undo outlast its workflow's timeout, because only a result can be
undone. The workflow then fails, even if that step was its last one."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.jobs import lifecycle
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
        if job.extra is None or not job.extra.deadline_ms or job.state != lifecycle.RUNNING:
            continue
        for watcher in tables.watched.of(job.id):
            if watcher.kind == WORKFLOWS and watcher.place >= 0:
                plan = tables.workflows.by_id[watcher.id].plans[watcher.place]
                if _may_outlast_timeout(plan):
                    _keep_own_deadline(state, job, plan.total_timeout_ms)


def _keep_own_deadline(state: State, job: Job, total_timeout_ms: int) -> None:
    extra, own_ms = job.extra, total_timeout_ms and job.created_ms + total_timeout_ms
    if extra is None or extra.deadline_timer is None or 0 < own_ms <= extra.deadline_ms:
        return
    state.timers.drop(extra.deadline_timer)
    extra.deadline_ms = own_ms
    extra.deadline_timer = state.timers.add(own_ms, DEADLINE, [job.id]) if own_ms else None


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
