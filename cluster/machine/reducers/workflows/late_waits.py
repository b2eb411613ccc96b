"""Fails a step that waits after its workflow's timeout: see `begun_steps`.

From feature level 19 on, `outlasting_jobs` decides which jobs wait, and uses `impose_deadline`.
The rest of this module replays level 18, at which any sleep, call or backoff was a wait.

A step with an undo that finishes after the timeout is `completed`, so the steps that wait for its
failure are skipped. The workflow still fails, unless that step had only lost a race.
"""

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.effects import Effects
from cluster.machine.reducers.journals.clean_up import is_resumed_for_clean_up, note_cancelled_waits
from cluster.machine.reducers.workflows.which_failures_are_handled import TIMEOUT_REASON
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.time.replicated_timers import DEADLINE
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job, JobExtra


def end_wait_if_late(state: State, job: Job, effects: Effects) -> None:
    """Call this for a job that waits or begins to wait."""
    functions = state.tables.functions
    if job.state != lifecycle.RUNNING or not is_resumed_for_clean_up(state, job):
        impose_missed_deadline(state, job)
    elif _missed_deadline_ms(state, job):
        # For a deadline, the function would wait until its worker stops it. But its worker was not
        # given this deadline.
        row = functions.by_job[job.id]
        note_cancelled_waits(state, job.id)
        record = row.new_cancellation(TIMEOUT_REASON, state.now_ms, job.attempt)
        functions.add(row, replace(record, event="timeout"))
        effects.functions_woken.append((job.worker_id, job.id, job.attempt))


def impose_missed_deadline(state: State, job: Job) -> None:
    """Give a job the deadline of its workflow, if the job has outlasted it."""
    if deadline_ms := _missed_deadline_ms(state, job):
        impose_deadline(state, job, deadline_ms)


def impose_deadline(state: State, job: Job, deadline_ms: int) -> None:
    extra = job.extra = job.extra or JobExtra()
    if extra.deadline_timer is not None:
        state.timers.drop(extra.deadline_timer)
    extra.deadline_ms = deadline_ms
    extra.deadline_timer = state.timers.add(deadline_ms, DEADLINE, [job.id])


def _missed_deadline_ms(state: State, job: Job) -> int:
    """Return the workflow's deadline that a job has outlasted, or 0. It is also 0 for a job that is
    ending anyway."""
    if state.level >= LEVEL_19:
        return 0
    for watcher in state.tables.watched.of(job.id):
        if watcher.kind != WORKFLOWS or watcher.place < 0:
            continue
        flow = state.tables.workflows.by_id[watcher.id]
        is_late = flow.steps[watcher.place].started_ms < flow.deadline_ms <= state.now_ms
        if is_late and flow.plans[watcher.place].finishes_once_begun(state.level):
            return 0 if _is_ending(state, job) else flow.deadline_ms
    return 0


def _is_ending(state: State, job: Job) -> bool:
    function = state.tables.functions.find(job.id)
    if function is not None and function.cancellation() is not None:
        return True
    return job.extra is not None and 0 < job.extra.deadline_ms <= state.now_ms
