"""Creates the undo (compensation) jobs of steps. A map step gets one per completed item, in
batches."""

from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes, pop_values, push_values, take_last
from cluster.machine.base.feature_levels import LEVEL_14
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import outcome_json
from cluster.machine.reducers.jobs.links.compensation_queue_choice import with_compensation_queue
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import create_first_undos
from cluster.machine.reducers.journals.loose_ends import add_loose_end
from cluster.machine.reducers.limits.budgets import exempt_undos
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.loose_ends import UNDOING
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobWatcher
from cluster.machine.stored.workflows.job_tags import with_workflow_tags
from cluster.machine.stored.workflows.rows import RUNNING, Step, StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from cluster.machine.tables import Job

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


def keep_for_undo(state: State, flow: Workflow, step: Step, finished: Finished) -> None:
    """Keep an item's outcome for its undo. Beyond the size limit, only the history has the
    output."""
    if step.done_bytes > OUTPUTS_BYTES_MAX:
        finished = replace(finished, output=None)
    outcome = outcome_json(finished)
    step.done_bytes += len(outcome)
    add_outcomes(state, flow, step, [outcome])


def add_outcomes(state: State, flow: Workflow, step: Step, outcomes: list[bytes]) -> None:
    """Store outcomes of items for their undo, which begins with the last."""
    state.tables.warm.note_workflow(flow.id, sum(map(len, outcomes)))
    if state.level < LEVEL_14:
        step.done += outcomes
    else:
        state.tables.warm.note_last_page(flow.id, step.done_pages)
        push_values(step.done_pages, outcomes)


def is_undo_held(step: Step) -> bool:
    """Return whether the step's next undo jobs wait for memory: see `ItemAllowance`."""
    return step.undo == RUNNING and not step.undo_open and step.has_items_to_undo


def _next_batch_size(state: State, step: Step) -> int:
    left = len(step.done) + sum([page.count for page in step.done_pages])
    wanted = min(left, UNDO_BATCH_SIZE)
    if (allowance := state.item_allowance) is None:
        return wanted
    # Cancelled undo jobs do not count, because nobody could replay or purge them.
    if allowance.is_full and allowance.stops(
        sum(map(state.tables.dead.__contains__, step.undo_bad))
    ):
        allowance.holds_undos = True
        return 0
    return allowance.take(wanted, step.undo_open)


def create_undo_jobs(
    state: State, flow: Workflow, plan: StepPlan, outcomes: list[ColdBytes], effects: Effects
) -> range:
    """Create one undo job for each of these outcomes of a step."""
    assert plan.undo is not None
    undo = with_compensation_queue(state, plan.undo, plan.spec.queue)
    undo = replace(undo, spec=with_workflow_tags(undo.spec, flow, plan))
    job_ids = create_first_undos(state, flow.id, undo, outcomes, effects, flow.logical)
    exempt_undos(state, job_ids)
    add_loose_end(state, job_ids[-1], UNDOING, flow.id, len(job_ids))
    return job_ids


def compensate_items(state: State, flow: Workflow, step_index: int, effects: Effects) -> None:
    """Create the next batch of compensation jobs for a map step's completed items, if any are
    left."""
    step = flow.steps[step_index]
    if not step.has_items_to_undo:
        return
    step.undo = RUNNING
    if not (count := _next_batch_size(state, step)):
        return
    state.tables.warm.note_last_page(flow.id, step.done_pages)
    outcomes = pop_values(step.done_pages, count)
    outcomes += take_last(step.done, count - len(outcomes))
    ids = create_undo_jobs(state, flow, flow.plans[step_index], outcomes, effects)
    watcher = JobWatcher(WORKFLOWS, flow.id, ~step_index)
    state.tables.watched.add_run(ids[0], len(ids), watcher)
    step.undo_runs[ids[0]] = (len(ids), len(ids))
    step.undo_open += len(ids)


def on_undo_ended(
    state: State, flow: Workflow, step_index: int, job: Job, effects: Effects
) -> None:
    step = flow.steps[step_index]
    if job.id not in step.undo_bad:
        count_end_in_range(state, step.undo_runs, job.id)
    step.undo_open -= 1
    if job.state == lifecycle.COMPLETED:
        step.undo_bad.pop(job.id, None)
        if state.level >= LEVEL_14:
            step.completed_undos += 1
    else:
        step.undo_bad[job.id] = b""
        if job.state == lifecycle.FAILED:
            state.tables.watched.add(job.id, JobWatcher(WORKFLOWS, flow.id, ~step_index))
    if step.undo_open:
        return
    compensate_items(state, flow, step_index, effects)
    if not (step.undo_open or step.has_items_to_undo):
        step.undo = lifecycle.FAILED if step.undo_bad or step.purged_undos else lifecycle.COMPLETED
