"""Lets a begun step that has an undo outlast the cancellation or the timeout of its workflow.

An interrupted job has no result, so its effect could not be undone. That is why the jobs of such a
step do not get their workflow's deadline. The step has a timer instead, which fails the jobs that
have not begun. For the jobs that only wait, see `outlasting_jobs`.
"""

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.durable.cleanup_on_cancel import has_clean_up
from cluster.machine.reducers.jobs.create_cancel_expire import fail_pending_job
from cluster.machine.reducers.journals.loose_ends import note_outlasting
from cluster.machine.reducers.workflows.late_waits import end_wait_if_late
from cluster.machine.reducers.workflows.which_failures_are_handled import TIMEOUT_REASON
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import RUNNING, StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import (
    WAIT_TIMER_PREFIX,
    job_ids_of,
    wait_timer_key,
)
from cluster.machine.tables import Job
from quorate.wire.durable import REPLAY_DIVERGED

JOBS_PER_YIELD = 500


def must_finish(state: State, job_id: int, plan: StepPlan) -> bool:
    """Return whether a step's job has begun and has an undo, which needs the job's result."""
    if not plan.finishes_once_begun(state.level):
        return False
    job = state.tables.jobs.get(job_id)
    return job is not None and job.attempt > 0 and not _was_never_called(state, job)


def _was_never_called(state: State, job: Job) -> bool:
    """Return whether every attempt has stopped because the step could not read its input."""
    if job.state == lifecycle.RUNNING or job.extra is None or has_clean_up(state, job.id):
        return False
    return {each.error_type for each in job.extra.attempts or ()} == {REPLAY_DIVERGED}


def arm_step_deadline(state: State, flow: Workflow, step_index: int) -> None:
    """Set the timer of a running step whose jobs do not get the workflow's deadline."""
    step = flow.steps[step_index]
    if step.state != RUNNING or not flow.plans[step_index].finishes_once_begun(state.level):
        return
    if state.now_ms < flow.deadline_ms != step.due_ms:
        step.due_ms = flow.deadline_ms
        key = WAIT_TIMER_PREFIX + wait_timer_key(flow.id, step_index)
        state.timers.expire_key(key, step.due_ms)


def rearm_step_deadlines(state: State, flow: Workflow) -> None:
    """Replace the timers of all steps that have jobs, after the workflow's deadline has changed."""
    for step_index, step in enumerate(flow.steps):
        if flow.plans[step_index].has_job:
            step.due_ms = 0
            arm_step_deadline(state, flow, step_index)


def time_out_step(
    state: State, flow: Workflow, step_index: int, effects: Effects
) -> Yielding[None]:
    """End the step's jobs that have not begun, or only wait. This is a timer handler."""
    plan = flow.plans[step_index]
    step = flow.steps[step_index]
    step.due_ms = 0
    for count, job_id in enumerate(job_ids_of(step), 1):
        if count % JOBS_PER_YIELD == 0:
            yield
        job = state.mutable_job(job_id)
        if job is None:
            continue
        if not must_finish(state, job_id, plan):
            fail_pending_job(state, job, "deadline", TIMEOUT_REASON, effects)
        elif state.level >= LEVEL_19:
            note_outlasting(state, job_id, flow.id)
        elif _is_waiting(state, job):
            end_wait_if_late(state, job, effects)


def _is_waiting(state: State, job: Job) -> bool:
    """Return whether a begun job was postponed, or is a durable function that waits, by the
    rule of level 18."""
    function = state.tables.functions.find(job.id)
    if function is not None and function.is_waiting(state.now_ms):
        return True
    if job.state == lifecycle.RUNNING or job.extra is None or not job.extra.attempts:
        return False
    *_, last = job.extra.attempts
    return last.outcome == "postponed"
