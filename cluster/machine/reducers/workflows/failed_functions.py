"""Lets a rerun of a workflow's failed steps continue those that are durable functions.

A new job would repeat the completed steps of the function with other idempotency keys. So the dead
letter is taken out of the workflow while the steps are cleared, and is then put back and retried.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from cluster.machine.base.feature_levels import LEVEL_15, LEVEL_16
from cluster.machine.effects import Effects
from cluster.machine.reducers.dead_letters.retry_and_purge import (
    obstacle_of,
    own_replay_refusal,
    revive_dead_letter,
)
from cluster.machine.reducers.journals.steps_kept_on_retry import has_begun
from cluster.machine.reducers.workflows.outline import outline_of
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Decision
from cluster.machine.stored.jobs.commands import RetryFunctions, RetryJobs
from cluster.machine.stored.jobs.rows import JobChanges, JobWatcher
from cluster.machine.stored.workflows.rows import Step, StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS


class FailedFunction(NamedTuple):
    """A step whose job is continued, with its indexes before and after a change of the graph."""

    old_index: int
    new_index: int
    step: Step
    changes: JobChanges


def steps_to_continue(
    state: State, flow: Workflow, cleared: Collection[int], plans: Sequence[StepPlan]
) -> dict[int, int]:
    """Return the cleared steps whose new jobs under `plans` would get the same arguments, as new
    index -> old index."""
    if state.level < LEVEL_15 or not state.tables.functions.by_job:
        return {}
    new_indexes = {plan.id: index for index, plan in enumerate(plans)}
    found = {}
    for index in sorted(cleared):
        plan, step = flow.plans[index], flow.steps[index]
        letter, new_index = state.tables.dead.get(step.job_id), new_indexes.get(plan.id)
        if letter is None or new_index is None or not has_begun(state, step.job_id):
            continue
        new = plans[new_index]
        is_same = outline_of(flow.plans, plan) == outline_of(plans, new)
        is_same = is_same and plan.texts == new.texts and not (plan.is_group or new.is_group)
        has_new_inputs = step.has_old_inputs or any(edge.step in cleared for edge in plan.after)
        if is_same and not has_new_inputs and not own_replay_refusal(state, letter):
            found[new_index] = index
    return found


def failed_functions(
    flow: Workflow, continued: dict[int, int], plans: Sequence[StepPlan]
) -> list[FailedFunction]:
    return [
        FailedFunction(old, new, flow.steps[old], _changes(flow.plans[old], plans[new]))
        for new, old in continued.items()
    ]


def can_continue(state: State, step: Step) -> bool:
    letter = state.tables.dead.get(step.job_id)
    return letter is not None and not own_replay_refusal(state, letter)


def _changes(old: StepPlan, new: StepPlan) -> JobChanges:
    if old.spec == new.spec:
        return JobChanges()
    spec = new.spec
    return JobChanges(None, spec.queue, spec.priority, spec.max_retries, spec.timeout_ms)


def needs_choice(
    state: State, functions: Sequence[FailedFunction], decisions: dict[int, Decision]
) -> bool:
    undecided = (each.step.job_id for each in functions if each.step.job_id not in decisions)
    return any(obstacle_of(state, job_id, RetryJobs([])) for job_id in undecided)


def take_out(state: State, flow: Workflow, functions: Sequence[FailedFunction]) -> None:
    for each in functions:
        state.tables.workflows.unwatch_jobs(flow, each.old_index)
        flow.steps[each.old_index] = Step(owed_payload=each.step.owed_payload)


def steps_to_reset(
    state: State, cleared: list[int], functions: Sequence[FailedFunction]
) -> list[int]:
    """Leave out the continued steps. A reset withdraws a step's events, and the function would not
    send them again."""
    if state.level < LEVEL_16:
        return cleared
    continued = {each.old_index for each in functions}
    return [index for index in cleared if index not in continued]


def put_back_and_retry(
    state: State,
    flow: Workflow,
    functions: Sequence[FailedFunction],
    decisions: dict[int, Decision],
    effects: Effects,
) -> None:
    for each in functions:
        job_id = each.step.job_id
        flow.steps[each.new_index] = each.step
        state.tables.watched.add(job_id, JobWatcher(WORKFLOWS, flow.id, each.new_index))
        command = RetryFunctions([job_id], changes=each.changes, release="", decisions=decisions)
        revive_dead_letter(state, state.tables.dead[job_id], command, effects)
