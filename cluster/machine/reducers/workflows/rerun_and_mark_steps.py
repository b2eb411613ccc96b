"""Clears steps so that they run again, and marks steps as succeeded or skipped.

Both operations work on finished and on running workflows. The functions that select the steps and
explain a refusal change nothing, so the API uses them for dry runs and error messages too.

Invariant: the new job of a step never runs alongside its old one. A cancelled attempt is registered
in `stopping` under its workflow, and the workflow starts no step until that attempt has stopped.

The old jobs of a cleared step stay in the history under the tag `workflow:17/shrink`, and the new
jobs get a numbered tag, such as `workflow:17/shrink/2`. With `--no-downstream`, later steps that
never started are still evaluated again. After a mark, later steps that have run keep their results.
"""

from collections import Counter
from collections.abc import Collection
from hashlib import blake2b
from typing import NamedTuple

from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.dead_letters.retry_and_purge import delete_dead_letter
from cluster.machine.reducers.durable.cleanup_on_cancel import has_clean_up
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    output_as_json,
)
from cluster.machine.reducers.journals.repair_decisions import is_current_for_workflows
from cluster.machine.reducers.ledgers.updates import workflow_refusal
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.workflows.advancing import (
    advance,
    copy_unread_items,
    reopen,
    reset_step,
    start_queued_reruns,
)
from cluster.machine.reducers.workflows.failed_functions import (
    FailedFunction,
    can_continue,
    failed_functions,
    needs_choice,
    put_back_and_retry,
    steps_to_continue,
    steps_to_reset,
    take_out,
)
from cluster.machine.reducers.workflows.graph_replacement import (
    new_plans,
    replace_graph,
    steps_to_keep,
    with_graph,
)
from cluster.machine.reducers.workflows.step_ending import end_step, is_outcome_read
from cluster.machine.reducers.workflows.step_readiness import map_step_output
from cluster.machine.reducers.workflows.teardowns import note_owed_teardowns, scopes_to_repeat
from cluster.machine.reducers.workflows.unique_keys import has_lost_key, holder
from cluster.machine.reducers.workflows.wait_steps import record_bypassed_wait
from cluster.machine.reducers.workflows.which_failures_are_handled import FAILED_STATES, NOT_NEEDED
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import ClearedSteps, WorkflowDecision
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.stable_encoding import encode_stable
from cluster.machine.stored.workflows.commands import MarkStep, RerunSteps, RerunWithGraph
from cluster.machine.stored.workflows.dag_index import Graph, graph_of
from cluster.machine.stored.workflows.rows import RUNNING, WAITING, Step, StepPlan, Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS_MAX, job_ids_of

CANCELS_PER_YIELD = 500
COMPLETED, SKIPPED = lifecycle.COMPLETED, lifecycle.SKIPPED


# -- which steps are affected --------------------------------------------------------------------


def named_steps(flow: Workflow, graph: Graph, step_ids: Collection[str]) -> set[int]:
    """Return the steps with these ids. A nested workflow is replaced by the steps inside it."""
    selected = {step_index for step_index, plan in enumerate(flow.plans) if plan.id in step_ids}
    for step_index in reversed(range(len(flow.plans))):  # A nested step comes before its owner.
        if graph.owners[step_index] in selected:
            selected.add(step_index)
    return {step_index for step_index in selected if not flow.plans[step_index].is_whole}


def first_steps(flow: Workflow, graph: Graph, command: RerunSteps) -> set[int]:
    """Return the steps from which a rerun starts."""
    first = named_steps(flow, graph, command.steps or {plan.id for plan in flow.plans})
    if command.only_failed:
        return {step_index for step_index in first if flow.steps[step_index].state in FAILED_STATES}
    return first


def steps_to_clear(flow: Workflow, graph: Graph, command: RerunSteps) -> list[int]:
    """Return the steps that a rerun resets, in order. Steps that still wait need no reset."""
    roots = first_steps(flow, graph, command)
    affected = roots | _affected_by(flow, graph, roots, everything=command.downstream)
    while scopes := (
        scopes_to_repeat(flow, graph, affected, downstream=False, resets_setups=True) - affected
    ):
        affected |= scopes | _affected_by(flow, graph, scopes, everything=command.downstream)
    return sorted(step_index for step_index in affected if flow.steps[step_index].state != WAITING)


class GraphChange(NamedTuple):
    plans: tuple[StepPlan, ...]
    kept: dict[int, int]  # see `steps_to_keep`


def plan_rerun(
    state: State, flow: Workflow, command: RerunSteps
) -> tuple[list[int], GraphChange | None]:
    """Return the steps of the workflow's present graph that a rerun resets, and its new graph if it
    gets one."""
    if not isinstance(command, RerunWithGraph):
        return steps_to_clear(flow, state.tables.workflows.graphs[flow.id], command), None
    plans = new_plans(state, flow, command)
    preview, graph = with_graph(flow, plans), graph_of(plans)
    roots = first_steps(preview, graph, command)
    # The step that failed may be missing from the new graph.
    has_failed = not command.steps and any(step.state in FAILED_STATES for step in flow.steps)
    if not plans or not (roots or has_failed):
        return [], None
    same_items = {step for workflow_id, step in command.same_items if workflow_id == flow.id}
    kept = steps_to_keep(flow, preview, graph, roots, same_items)
    return sorted({*range(len(flow.steps))} - {*kept.values()}), GraphChange(plans, kept)


def select_steps(state: State, flow: Workflow, command: RerunSteps) -> ClearedSteps:
    """Apply the rules of level 15, which must not change. The leader starts from them."""
    cleared, change = plan_rerun(state, flow, command)
    failed = {*cleared} if command.only_failed else ()
    continued = steps_to_continue(state, flow, failed, change.plans if change else flow.plans)
    return ClearedSteps(tuple(cleared), continued, change.kept if change else None)


def graph_checksum(state: State, flow: Workflow, command: RerunSteps) -> str:
    """Return the checksum of the graph that a rerun takes from the run's schedule, or ""."""
    if not isinstance(command, RerunWithGraph) or command.plans:
        return ""
    return blake2b(encode_stable(new_plans(state, flow, command)), digest_size=8).hexdigest()


def _is_current(state: State, flow: Workflow, command: RerunSteps, steps: ClearedSteps) -> bool:
    """Check what the leader has read beside the workflow and its functions."""
    if steps.graph != graph_checksum(state, flow, command):
        return False
    return all(can_continue(state, flow.steps[index]) for index in steps.continued.values())


def _graph_change(
    state: State, flow: Workflow, command: RerunSteps, steps: ClearedSteps
) -> GraphChange | None:
    if steps.kept is None or not isinstance(command, RerunWithGraph):
        return None
    return GraphChange(new_plans(state, flow, command), steps.kept)


def steps_to_mark(flow: Workflow, graph: Graph, command: MarkStep) -> set[int]:
    """Return the steps that a mark changes. A step that has succeeded keeps its own result, unless
    the command brings another."""
    selected = named_steps(flow, graph, (command.step,))
    if command.skips:
        return {
            step_index for step_index in selected if not _is_marked_skipped(flow.steps[step_index])
        }
    return {
        step_index
        for step_index in selected
        if command.output or flow.steps[step_index].state != COMPLETED
    }


def steps_after_mark(flow: Workflow, graph: Graph, marked: set[int]) -> set[int]:
    """Return the steps that are evaluated again after these steps were marked."""
    return _affected_by(flow, graph, marked, everything=False)


def _is_marked_skipped(step: Step) -> bool:
    return step.marked and step.state == SKIPPED


def _affected_by(flow: Workflow, graph: Graph, roots: set[int], *, everything: bool) -> set[int]:
    """Return the steps downstream of `roots`. Unless `everything` is wanted, the search stops at
    steps that have run, so that it finds only those that an earlier outcome kept from running."""
    affected = set(roots)
    for step_index, plan in enumerate(flow.plans):
        if any(edge.step in affected for edge in plan.after) and (
            everything or plan.is_whole or not flow.steps[step_index].started_ms
        ):
            affected.add(step_index)
    for step_index in reversed(graph.waits):  # A wait that lost a race takes part in the new race.
        step = flow.steps[step_index]
        has_lost = step.state == SKIPPED and step.reason == NOT_NEEDED
        dependents = (
            dependent
            for dependent in graph.followers[step_index]
            if dependent != graph.owners[step_index]
        )
        if has_lost and any(
            dependent in affected and dependent not in roots for dependent in dependents
        ):
            affected.add(step_index)
    return affected - roots


def refusal_reason(state: State, flow: Workflow, step_indexes: Collection[int]) -> str:
    """Return why these steps cannot be cleared or marked now, or "" if they can."""
    if workflow_refusal(state, flow) is Rejected.SUPERSEDED:
        return (
            "A later run of the same date has superseded it. Use the run that `quorate schedules "
            "dates` lists, or backfill the date."
        )
    if flow.undoes:
        return (
            "Its completed steps were undone, or are being undone, so later steps cannot build on "
            "them. When the workflow has finished, retry it to run all steps again."
        )
    if flow.state == RUNNING and flow.cancelled is not None:
        return "It is being cancelled. Try again when it has finished."
    if has_lost_key(state, flow):
        return f"Its key now belongs to workflow {holder(state, flow.key)}. Use that workflow."
    for step_index in step_indexes if state.tables.functions.by_job else ():
        for job_id in job_ids_of(flow.steps[step_index]):
            if job_id in state.tables.jobs and has_clean_up(state, job_id):
                return (
                    f"Job {job_id} of step {flow.plans[step_index].id} is a durable function that "
                    "may have clean-up steps. Cancel that job, and try again when it has "
                    "ended."
                )
    return ""


def _have_room(state: State, flows: Collection[Workflow]) -> bool:
    """Return whether the limit on running workflows allows these workflows to reopen."""
    owners = Counter(flow.owner for flow in flows if flow.state != RUNNING)
    return all(state.tables.workflows.may_reopen(state, *each) for each in owners.items())


# -- commands ------------------------------------------------------------------------------------


@reduces(RerunWithGraph)
@reduces(RerunSteps)
def rerun_steps(state: State, command: RerunSteps, effects: Effects) -> Yielding[Result]:
    table = state.tables.workflows
    decision = command.decision or WorkflowDecision()
    if not is_current_for_workflows(state, decision):
        return Rejected.STALE_VERSION
    work: list[tuple[Workflow, list[int]]] = []
    changes: dict[int, GraphChange | None] = {}
    functions: dict[int, list[FailedFunction]] = {}
    for workflow_id in dict.fromkeys(command.workflow_ids):
        flow = table.by_id.get(workflow_id)
        if flow is None:
            return Rejected.UNKNOWN_JOB
        selected = decision.reruns.get(flow.id)
        if selected is not None and not _is_current(state, flow, command, selected):
            return Rejected.STALE_VERSION
        selected = selected or select_steps(state, flow, command)
        step_indexes = [*selected.cleared]
        changes[flow.id] = _graph_change(state, flow, command, selected)
        if step_indexes or changes[flow.id]:
            if refusal_reason(state, flow, step_indexes):
                return Rejected.CONFLICT
            work.append((flow, step_indexes))
            change = changes[flow.id]
            functions[flow.id] = failed_functions(
                flow, selected.continued, change.plans if change else flow.plans
            )
            if needs_choice(state, functions[flow.id], decision.functions):
                return Rejected.STEPS_FOLLOWED
        yield
    if not _have_room(state, [flow for flow, _ in work]):
        return Rejected.FULL
    for flow, _ in work:  # All reopen first, because a workflow that ends may evict a finished one.
        _reopen(state, flow, command.max_parallel)
    for flow, step_indexes in work:
        note_owed_teardowns(state, flow, {*step_indexes})
        take_out(state, flow, functions[flow.id])
        to_reset = steps_to_reset(state, step_indexes, functions[flow.id])
        yield from _clear(state, flow, to_reset, effects)
        if change := changes[flow.id]:
            replace_graph(state, flow, *change)
        else:
            _note_old_inputs(state, flow, {*step_indexes})
        put_back_and_retry(state, flow, functions[flow.id], decision.functions, effects)
    yield from _start_reruns(state, [flow for flow, _ in work], effects)
    return DONE


def _start_reruns(state: State, flows: list[Workflow], effects: Effects) -> Yielding[None]:
    for flow in [flow for flow in flows if not flow.is_queued]:
        yield from advance(state, flow, effects)
    for schedule_id in dict.fromkeys(flow.schedule_id for flow in flows if flow.is_queued):
        yield from start_queued_reruns(state, schedule_id, effects)


@reduces(MarkStep)
def mark_step(state: State, command: MarkStep, effects: Effects) -> Yielding[Result]:
    table = state.tables.workflows
    flow = table.by_id.get(command.workflow_id)
    if flow is None:
        return Rejected.UNKNOWN_JOB
    graph = table.graphs[flow.id]
    marked = steps_to_mark(flow, graph, command)
    if not marked:
        return DONE
    if refusal_reason(state, flow, marked):
        return Rejected.CONFLICT
    if not _have_room(state, [flow]):
        return Rejected.FULL
    dependents = sorted(steps_after_mark(flow, graph, marked))
    _reopen(state, flow, 0)
    yield from _clear(state, flow, dependents, effects)
    events = dict(command.events)
    for step_index in sorted(marked):
        record_bypassed_wait(state, flow, step_index, events.get(flow.plans[step_index].id, ""))
        yield from _stop_step(state, flow, step_index, "its step was marked", effects)
        _mark(state, flow, step_index, command)
    _note_old_inputs(state, flow, {*marked, *dependents})
    yield from advance(state, flow, effects)
    return DONE


def _note_old_inputs(state: State, flow: Workflow, changed: set[int]) -> None:
    """Flag the steps whose jobs have the former result of a changed step in their payloads."""
    if state.level < LEVEL_13:
        return
    for plan, step in zip(flow.plans, flow.steps, strict=True):
        if step.started_ms and not changed.isdisjoint(plan.sources()):
            step.has_old_inputs = True


def _reopen(state: State, flow: Workflow, max_parallel: int) -> None:
    """Let a workflow run again. With `max_parallel`, a run of a schedule is queued, unless a user
    has paused it."""
    was_finished, flow.cancelled = flow.state != RUNNING, None
    reopen(state, flow)
    if not flow.schedule_id:
        return
    if was_finished:
        flow.rerun_limit, flow.was_reopened = WORKFLOWS_MAX, True
        max_parallel = max_parallel or int(state.tables.ledgers.depends_on_past(flow.schedule_id))
    if max_parallel and (flow.is_queued or not flow.paused_ms):
        flow.rerun_limit = max_parallel
        flow.is_queued = flow.unjudged = True
        flow.paused_ms, flow.deadline_ms = max(state.now_ms, 1), 0


def _clear(
    state: State, flow: Workflow, step_indexes: list[int], effects: Effects
) -> Yielding[None]:
    """Cancel the jobs of these steps and reset the steps to waiting. The last step goes first, so
    that no map step copies its items out of an earlier step's output just before its own reset."""
    for step_index in reversed(step_indexes):
        yield from _stop_step(state, flow, step_index, "its step runs again", effects)
        reset_step(state, flow, step_index)


def _stop_step(
    state: State, flow: Workflow, step_index: int, reason: str, effects: Effects
) -> Yielding[None]:
    """Detach a step from its jobs or its wait, and cancel the jobs. The step's output may be
    discarded afterwards."""
    tables, step = state.tables, flow.steps[step_index]
    if step_index in tables.workflows.graphs[flow.id].lists:
        copy_unread_items(state, flow, step_index, of_all=True)
    tables.workflows.stop_awaiting(flow, step_index)
    for job_id in tables.workflows.unwatch_jobs(flow, step_index):
        delete_dead_letter(state, job_id)
    for first in step.runs:
        tables.watched.drop_run(first)
    for count, job_id in enumerate(job_ids_of(step), 1):
        if count % CANCELS_PER_YIELD == 0:
            yield
        if (job := state.mutable_job(job_id)) is not None:
            cancel_one(state, job, reason, effects)
        if (stopping := tables.stopping.by_job.get(job_id)) is not None:
            tables.stopping.drop(stopping)
            tables.stopping.add(replace(stopping, workflow_id=flow.id))
    yield


def _mark(state: State, flow: Workflow, step_index: int, command: MarkStep) -> None:
    """Mark a step as completed or skipped, after its jobs were cancelled. A map step keeps its
    counts, and the outcomes that the undo of its completed items needs."""
    plan, old = flow.plans[step_index], flow.steps[step_index]
    if old.owed_payload is not None:  # The next setup still needs its own teardown.
        old.owed_payload = None
        reset_step(state, flow, step_index)
        return
    step = flow.steps[step_index] = Step(
        started_ms=old.started_ms or max(state.now_ms, 1),
        total=old.total,
        completed=old.completed,
        errors=old.errors,
        done=old.done,
        done_bytes=old.done_bytes,
        marked=True,
        keeps_items=old.keeps_items,
        output_bytes=old.output_bytes,
        next_index=old.next_index,
        torn_down_by=old.torn_down_by,
        done_pages=old.done_pages,
        cancelled_items=old.cancelled_items,
    )
    if not command.skips and (command.output or is_outcome_read(state, flow, step_index)):
        output = Raw(output_as_json(command.output or None))
        if plan.is_group:
            output = map_step_output(state.level, flow, step_index, step.total - step.completed)
        step.outcome = encode_outcome(
            JobEnd(
                id="",
                name=plan.id,
                status="completed",
                attempt=0,
                error_type=None,
                error_message=None,
                output=output,
            )
        )
    reason = f"marked as {'skipped' if command.skips else 'completed'}"
    reason += f" by {command.by}" if command.by else ""
    end_step(state, flow, step_index, SKIPPED if command.skips else COMPLETED, reason)
