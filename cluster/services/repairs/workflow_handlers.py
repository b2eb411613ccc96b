"""Finds the steps that followed a workflow's failure, and the work that they may have undone."""

from collections.abc import Collection, Container, Iterator

from msgspec.structs import replace

from cluster.machine.reducers.workflows.which_failures_are_handled import (
    FAILED_STATES,
    has_begun_without,
)
from cluster.machine.state import State
from cluster.machine.stored.workflows.rows import RUNNING, WAITING, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from quorate.wire.repairs import KEPT, NEW_KEY, RepairedWork


def steps_of_job(state: State, job_id: int) -> Iterator[tuple[Workflow, int]]:
    """Yields the workflow and the index of the step that this job belongs to, if any."""
    for watcher in state.tables.watched.of(job_id):
        is_step = watcher.kind == WORKFLOWS and watcher.place >= 0
        if is_step and (flow := state.tables.workflows.by_id.get(watcher.id)) is not None:
            yield flow, watcher.place


def steps_reset_by_replay(flow: Workflow, replayed: Collection[int]) -> set[int]:
    """Returns the steps that wait again when dead letters of these steps are replayed."""
    changed = {index for index in replayed if flow.steps[index].state != RUNNING}
    for index, plan in enumerate(flow.plans):
        follows = any(edge.step in changed for edge in plan.after)
        if (
            follows
            and flow.steps[index].state != WAITING
            and not has_begun_without(flow, index, changed)
        ):
            changed.add(index)
    return changed.difference(replayed)


def has_run_handler(flow: Workflow, repeated: Container[int]) -> bool:
    """Returns whether a step has started on the failure of one of these steps."""
    pairs = [*zip(flow.plans, flow.steps, strict=True)]
    if any(plan.on_workflow_failure and step.started_ms for plan, step in pairs):
        return any(
            step.state in FAILED_STATES for n, step in enumerate(flow.steps) if n in repeated
        )
    return any(
        edge.on == "failure" and flow.steps[edge.step].state in FAILED_STATES
        for plan, step in pairs
        if step.started_ms
        for edge in plan.after
        if edge.step in repeated
    )


def has_handled_job(state: State, job_id: int) -> bool:
    return any(
        has_run_handler(flow, {index, *steps_reset_by_replay(flow, [index])})
        for flow, index in steps_of_job(state, job_id)
    )


def maybe_compensated(work: RepairedWork) -> RepairedWork:
    """Marks the work if it has completed, and the repair does not repeat its effect."""
    stands = work.status == "completed" and work.kind != "value" and work.action != NEW_KEY
    if stands and (work.action == KEPT or work.marks) and "maybe_compensated" not in work.marks:
        return replace(work, marks=[*work.marks, "maybe_compensated"])
    return work
