"""Creates the undo (compensation) jobs of steps. A map step gets one per completed item, in
batches."""

from __future__ import annotations

from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.effects import Effects, Finished
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.ending.outcome_json_for_dependents import outcome_json
from cluster.machine.jobs.links.compensation_queue_choice import with_compensation_queue
from cluster.machine.jobs.links.dependencies_and_callbacks import create_callbacks
from cluster.machine.jobs.links.notify_dependents_of_job_end import JobWatcher
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.machine.workflows.commands import StepPlan
from cluster.machine.workflows.job_tags import with_workflow_tags
from cluster.machine.workflows.table import RUNNING, WORKFLOWS, Step, Workflow

OUTPUTS_BYTES_MAX = 64 << 20  # outcomes kept for the undo of one map step
UNDO_BATCH_SIZE = 1_000


def count_end_in_range(state: State, id_ranges: dict[int, tuple[int, int]], job_id: int) -> int:
    """Count the end of a job in `id_ranges`, a map step's id ranges of jobs that were created
    together. When all its jobs have ended, stop watching the range and return its first id.
    Otherwise return 0."""
    first = state.tables.watched.run_of(job_id)
    count, unfinished = id_ranges.pop(first)
    if unfinished > 1:
        id_ranges[first] = (count, unfinished - 1)
        return 0
    state.tables.watched.drop_run(first)
    return first


def keep_for_undo(plan: StepPlan, step: Step, finished: Finished) -> None:
    """Keep an item's outcome for its undo. Beyond the size limit, only the history has the
    output."""
    if plan.undo is None:
        return
    if step.done_bytes > OUTPUTS_BYTES_MAX:
        finished = replace(finished, output=None)
    step.done.append(outcome := outcome_json(finished))
    step.done_bytes += len(outcome)


def create_undo_jobs(
    state: State, flow: Workflow, plan: StepPlan, outcomes: list[ColdBytes], effects: Effects
) -> range:
    """Create one undo job for each of these outcomes of a step."""
    assert plan.undo is not None
    undo = with_compensation_queue(state, plan.undo, plan.spec.queue)
    undo = replace(undo, spec=with_workflow_tags(undo.spec, flow, plan))
    return create_callbacks(state, undo, outcomes, effects, flow.logical)


def compensate_items(state: State, flow: Workflow, step_index: int, effects: Effects) -> None:
    """Create the next batch of compensation jobs for a map step's completed items, if any are
    left."""
    step = flow.steps[step_index]
    outcomes = step.done[: -UNDO_BATCH_SIZE - 1 : -1]
    if not outcomes:
        return
    del step.done[-len(outcomes) :]
    ids = create_undo_jobs(state, flow, flow.plans[step_index], outcomes, effects)
    watcher = JobWatcher(WORKFLOWS, flow.id, ~step_index)
    state.tables.watched.add_run(ids[0], len(ids), watcher)
    step.undo_runs[ids[0]] = (len(ids), len(ids))
    step.undo_open += len(ids)
    step.undo = RUNNING


def on_undo_ended(
    state: State, flow: Workflow, step_index: int, job: Job, effects: Effects
) -> None:
    step = flow.steps[step_index]
    if job.id not in step.undo_bad:
        count_end_in_range(state, step.undo_runs, job.id)
    step.undo_open -= 1
    if job.state == lifecycle.COMPLETED:
        step.undo_bad.pop(job.id, None)
    else:
        step.undo_bad[job.id] = b""
        if job.state == lifecycle.FAILED:
            state.tables.watched.add(job.id, JobWatcher(WORKFLOWS, flow.id, ~step_index))
    if step.undo_open:
        return
    compensate_items(state, flow, step_index, effects)
    if not step.undo_open:
        step.undo = lifecycle.FAILED if step.undo_bad else lifecycle.COMPLETED
