"""Clears steps so that they run again, and marks steps as succeeded or skipped.

Both operations work on finished and on running workflows. The functions that select the steps and
explain a refusal change nothing, so the API uses them for dry runs and error messages too.

Invariant: the new job of a step never runs alongside its old one. A cancelled attempt is registered
in `stopping` under its workflow, and the workflow starts no step until that attempt has stopped.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator

from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.reducer_registry import reduces
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.durable.cleanup_on_cancel import has_clean_up
from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.create_cancel_expire import cancel_one
from cluster.machine.jobs.dead_letters import forget_dead
from cluster.machine.jobs.ending.outcome_json_for_dependents import JobEnd, as_json, encode_outcome
from cluster.machine.state import State
from cluster.machine.workflows.advancing import (
    advance,
    copy_unread_items,
    reopen,
    reset_step,
    start_queued_reruns,
)
from cluster.machine.workflows.commands import MarkStep, RerunSteps
from cluster.machine.workflows.dag_index import Graph
from cluster.machine.workflows.step_ending import end_step, is_outcome_read
from cluster.machine.workflows.step_readiness import items_output
from cluster.machine.workflows.table import RUNNING, WAITING, WORKFLOWS_MAX, Step, Workflow
from cluster.machine.workflows.unique_keys import holder
from cluster.machine.workflows.which_failures_are_handled import BAD, NOT_NEEDED

CANCELLED_AT_ONCE = 500
COMPLETED, SKIPPED = lifecycle.COMPLETED, lifecycle.SKIPPED


# -- which steps are affected --------------------------------------------------------------------


def named_steps(flow: Workflow, graph: Graph, step_ids: Collection[str]) -> set[int]:
    """Return the steps with these ids. A nested workflow is replaced by the steps inside it."""
    named = {place for place, plan in enumerate(flow.plans) if plan.id in step_ids}
    for place in reversed(range(len(flow.plans))):  # A nested step comes before its owner.
        if graph.owners[place] in named:
            named.add(place)
    return {place for place in named if not flow.plans[place].is_whole}


def first_steps(flow: Workflow, graph: Graph, command: RerunSteps) -> set[int]:
    """Return the steps from which a rerun starts."""
    first = named_steps(flow, graph, command.steps or {plan.id for plan in flow.plans})
    if command.only_failed:
        return {place for place in first if flow.steps[place].state in BAD}
    return first


def steps_to_clear(flow: Workflow, graph: Graph, command: RerunSteps) -> list[int]:
    """Return the steps that a rerun resets, in order. Steps that still wait need no reset."""
    first = first_steps(flow, graph, command)
    affected = first | _affected_by(flow, graph, first, everything=command.downstream)
    return sorted(place for place in affected if flow.steps[place].state != WAITING)


def steps_to_mark(flow: Workflow, graph: Graph, command: MarkStep) -> set[int]:
    """Return the steps that a mark changes. A step that has succeeded keeps its own result, unless
    the command brings another."""
    named = named_steps(flow, graph, (command.step,))
    if command.skips:
        return {place for place in named if not _is_marked_skipped(flow.steps[place])}
    return {place for place in named if command.output or flow.steps[place].state != COMPLETED}


def steps_after_mark(flow: Workflow, graph: Graph, marked: set[int]) -> set[int]:
    """Return the steps that are evaluated again after these steps were marked."""
    return _affected_by(flow, graph, marked, everything=False)


def _is_marked_skipped(step: Step) -> bool:
    return step.marked and step.state == SKIPPED


def _affected_by(flow: Workflow, graph: Graph, first: set[int], *, everything: bool) -> set[int]:
    """Return the steps downstream of `first`. Unless `everything` is wanted, the search stops at
    steps that have run, so that it finds only those that an earlier outcome kept from running."""
    found = set(first)
    for place, plan in enumerate(flow.plans):
        if any(edge.step in found for edge in plan.after) and (
            everything or plan.is_whole or not flow.steps[place].started_ms
        ):
            found.add(place)
    for place in reversed(graph.waits):  # A wait that lost a race takes part in the new race.
        step = flow.steps[place]
        has_lost = step.state == SKIPPED and step.reason == NOT_NEEDED
        rivals = (later for later in graph.followers[place] if later != graph.owners[place])
        if has_lost and any(later in found and later not in first for later in rivals):
            found.add(place)
    return found - first


def obstacle(state: State, flow: Workflow, places: Collection[int]) -> str:
    """Return why these steps cannot be cleared or marked now, or "" if they can."""
    if flow.undoes:
        return (
            "Its completed steps were undone, or are being undone, so later steps cannot build on "
            "them. When the workflow has finished, retry it to run all steps again."
        )
    if flow.state == RUNNING and flow.cancelled is not None:
        return "It is being cancelled. Try again when it has finished."
    if holder(state, flow.key) not in (0, flow.id):
        return f"Its key now belongs to workflow {holder(state, flow.key)}. Use that workflow."
    for place in places if state.tables.functions.by_job else ():
        for job_id in _job_ids(flow.steps[place]):
            if job_id in state.tables.jobs and has_clean_up(state, job_id):
                return (
                    f"Job {job_id} of step {flow.plans[place].id} is a durable function with "
                    "clean-up steps. Cancel that job, and try again when it has ended."
                )
    return ""


def _job_ids(step: Step) -> Iterator[int]:
    """Yield the ids of a step's current jobs. Some of the jobs may have ended."""
    ids = [step.job_id, *step.bad]
    for first, (count, _) in step.runs.items():
        ids += range(first, first + count)
    return filter(None, dict.fromkeys(ids))


def _have_room(state: State, flows: Collection[Workflow]) -> bool:
    """Return whether the limit on running workflows allows these workflows to reopen."""
    owners = Counter(flow.owner for flow in flows if flow.state != RUNNING)
    return all(state.tables.workflows.may_reopen(state, *each) for each in owners.items())


# -- commands ------------------------------------------------------------------------------------


@reduces(RerunSteps)
def rerun_steps(state: State, command: RerunSteps, effects: Effects) -> Steps[Result]:
    table = state.tables.workflows
    work: list[tuple[Workflow, list[int]]] = []
    for workflow_id in dict.fromkeys(command.workflow_ids):
        flow = table.by_id.get(workflow_id)
        if flow is None:
            return Rejected.UNKNOWN_JOB
        if places := steps_to_clear(flow, table.graphs[flow.id], command):
            if obstacle(state, flow, places):
                return Rejected.CONFLICT
            work.append((flow, places))
        yield
    if not _have_room(state, [flow for flow, _ in work]):
        return Rejected.FULL
    for flow, _ in work:  # All reopen first, because a workflow that ends may evict a finished one.
        _reopen(state, flow, command.max_parallel)
    for flow, places in work:
        yield from _clear(state, flow, places, effects)
    for flow in [flow for flow, _ in work if not flow.is_queued]:
        yield from advance(state, flow, effects)
    for schedule_id in dict.fromkeys(flow.schedule_id for flow, _ in work if flow.is_queued):
        yield from start_queued_reruns(state, schedule_id, effects)
    return DONE


@reduces(MarkStep)
def mark_step(state: State, command: MarkStep, effects: Effects) -> Steps[Result]:
    table = state.tables.workflows
    flow = table.by_id.get(command.workflow_id)
    if flow is None:
        return Rejected.UNKNOWN_JOB
    graph = table.graphs[flow.id]
    marked = steps_to_mark(flow, graph, command)
    if not marked:
        return DONE
    if obstacle(state, flow, marked):
        return Rejected.CONFLICT
    if not _have_room(state, [flow]):
        return Rejected.FULL
    later = sorted(steps_after_mark(flow, graph, marked))
    _reopen(state, flow, 0)
    yield from _clear(state, flow, later, effects)
    for place in sorted(marked):
        yield from _stop(state, flow, place, "its step was marked", effects)
        _mark(state, flow, place, command)
    yield from advance(state, flow, effects)
    return DONE


def _reopen(state: State, flow: Workflow, max_parallel: int) -> None:
    """Let a workflow run again. With `max_parallel`, a run of a schedule is queued, unless a user
    has paused it."""
    was_over, flow.cancelled = flow.state != RUNNING, None
    reopen(state, flow)
    if not flow.schedule_id:
        return
    if was_over:
        flow.rerun_limit, flow.was_reopened = WORKFLOWS_MAX, True
    if max_parallel and (flow.is_queued or not flow.paused_ms):
        flow.rerun_limit = max_parallel
        flow.is_queued = flow.unjudged = True
        flow.paused_ms, flow.deadline_ms = max(state.now_ms, 1), 0


def _clear(state: State, flow: Workflow, places: list[int], effects: Effects) -> Steps[None]:
    """Cancel the jobs of these steps and reset the steps to waiting. The last step goes first, so
    that no map step copies its items out of an earlier step's output just before its own reset."""
    for place in reversed(places):
        yield from _stop(state, flow, place, "its step runs again", effects)
        reset_step(state, flow, place)


def _stop(state: State, flow: Workflow, place: int, reason: str, effects: Effects) -> Steps[None]:
    """Detach a step from its jobs or its wait, and cancel the jobs. The step's output may be
    discarded afterwards."""
    tables, step = state.tables, flow.steps[place]
    if place in tables.workflows.graphs[flow.id].lists:
        copy_unread_items(state.level, flow, place, of_all=True)
    tables.workflows.waits_no_more(flow, place)
    for job_id in tables.workflows.leave_jobs(flow, place):
        forget_dead(state, job_id)
    for first in step.runs:
        tables.watched.drop_run(first)
    for count, job_id in enumerate(_job_ids(step), 1):
        if count % CANCELLED_AT_ONCE == 0:
            yield
        if (job := state.mutable_job(job_id)) is not None:
            cancel_one(state, job, reason, effects)
        if (stopping := tables.stopping.by_job.get(job_id)) is not None:
            tables.stopping.drop(stopping)
            tables.stopping.add(replace(stopping, workflow_id=flow.id))
    yield


def _mark(state: State, flow: Workflow, place: int, command: MarkStep) -> None:
    """Mark a step as completed or skipped, after its jobs were cancelled. A map step keeps its
    counts, and the outcomes that the undo of its completed items needs."""
    plan, old = flow.plans[place], flow.steps[place]
    step = flow.steps[place] = Step(
        started_ms=old.started_ms or max(state.now_ms, 1), total=old.total, completed=old.completed,
        errors=old.errors, done=old.done, done_bytes=old.done_bytes, marked=True,
    )  # fmt: skip
    if not command.skips and (command.output or is_outcome_read(state, flow, place)):
        output = Raw(as_json(command.output or None))
        if plan.is_group:
            output = items_output(state.level, flow, place, step.total - step.completed)
        step.outcome = encode_outcome(JobEnd("", plan.id, "completed", 0, None, None, output))
    reason = f"marked as {'skipped' if command.skips else 'completed'}"
    reason += f" by {command.by}" if command.by else ""
    end_step(state, flow, place, SKIPPED if command.skips else COMPLETED, reason)
