"""Selects the steps that the retry or rerun of a workflow repeats, and changes nothing."""

from msgspec.structs import replace

from cluster.machine.reducers.dead_letters.retry_and_purge import can_resume
from cluster.machine.reducers.workflows.rerun_and_mark_steps import graph_checksum, select_steps
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import steps_to_retry
from cluster.machine.reducers.workflows.teardowns import scopes_to_repeat
from cluster.machine.reducers.workflows.which_failures_are_handled import has_begun_without
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import ClearedSteps, RetriedSteps
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.commands import RerunSteps
from cluster.machine.stored.workflows.rows import Step, Workflow


def steps_of_retry(
    state: State, flow: Workflow, *, failed_only: bool = True, keeps_items: bool = False
) -> RetriedSteps:
    """With `keeps_items`, a fan-out that would start over keeps its completed items."""
    if flow.undoes or not failed_only:
        every_step = tuple(range(len(flow.steps)))
        return RetriedSteps(restarted=every_step, torn_down=every_step)
    failed = steps_to_retry(state, flow)
    torn_down = scopes_to_repeat(flow, state.tables.workflows.graphs[flow.id], failed)
    after = replace(flow, steps=[*flow.steps])
    changed: set[int] = set()
    restarted = []
    waiting = []
    unskipped = []
    for index, (plan, step) in enumerate(zip(flow.plans, flow.steps, strict=True)):
        restarts = index in torn_down or (step.has_old_inputs and index in failed)
        if any(edge.step in changed for edge in plan.after):
            restarts |= not has_begun_without(after, index, changed)
        if not restarts and index not in failed:
            if step.state == lifecycle.SKIPPED and not step.marked:
                unskipped.append(index)
                after.steps[index] = Step()
            continue
        changed.add(index)
        if restarts:
            continues = keeps_items and bool(step.completed or step.bad) and not step.marked
        else:
            continues = bool(step.bad or step.unstarted_items) or can_resume(state, step.job_id)
        if not continues:
            restarted.append(index)
            after.steps[index] = Step()
        elif restarts:
            waiting.append(index)
    return RetriedSteps(
        restarted=tuple(restarted),
        continued=tuple(sorted(changed.difference(restarted))),
        waiting=tuple(waiting),
        unskipped=tuple(unskipped),
        torn_down=tuple(sorted(torn_down)),
    )


def steps_of_rerun(state: State, flow: Workflow, command: RerunSteps) -> ClearedSteps:
    return replace(select_steps(state, flow, command), graph=graph_checksum(state, flow, command))
