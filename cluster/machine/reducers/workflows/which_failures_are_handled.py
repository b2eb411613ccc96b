"""Decides which step failures a workflow has handled, and which waits it no longer needs.

A failure is handled in two cases. The work rejoins: every path that needed the failed step leads to
a join that was satisfied without it. Or a *fallback* has run in its place. Nothing handles the
timeout of the workflow. A workflow follows one of two rules, which differ in the steps that do not
set `handles_failure`.

Under the *implicit* rule of release 0.2.0, such a step is a fallback if it runs on a failure and
does not receive the outcome. Whatever starts such a step satisfies its join.

Under the *declared* rule of release 0.3.0, such a step is no fallback. If it waits for any end, it
needs the failed step too, unless it is a teardown. The failure itself does not satisfy its join.

Under both rules, a join is not satisfied by a *notification*: a step with `handles_failure=False`
that the failure started, or a step that ran only because of a notification.

A run, a schedule and a version of a template keep the rule with which they were stored, also
through a rollback, a rerun with another graph, or a change of other fields.
"""

from collections.abc import Container, Sequence

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_13
from cluster.machine.feature_level_support import LEVEL_9, LEVEL_12
from cluster.machine.reducers.workflows.step_readiness import is_fulfilled
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.dag_index import NO_STEP, Graph
from cluster.machine.stored.workflows.rows import RUNNING, WAITING, StepPlan, Workflow, outcome_ref

FAILED_STATES = (lifecycle.FAILED, lifecycle.CANCELLED)
NOT_NEEDED = "no step needs it any more"
TIMEOUT_REASON = "the workflow took longer than its timeout"


def has_implicit_rule(state: State, plans: Sequence[StepPlan]) -> bool:
    """Return whether a workflow follows the implicit rule. Only level 14 can store a rule. Without
    one, `handles_failure` or a teardown shows that the workflow was written for release 0.3.0."""
    if state.level < LEVEL_13:
        return True
    if plans[0].failure_rule is not None:
        return plans[0].failure_rule == "implicit"
    return not state.has_strict_defaults and all(
        plan.handles_failure is None and plan.teardown_of is None for plan in plans
    )


def failures(state: State, flow: Workflow) -> list[int]:
    """Return the steps whose failures make the workflow fail."""
    if state.level >= LEVEL_9:
        return unhandled_failures(state, flow)
    return [step_index for step_index, step in enumerate(flow.steps) if step.state in FAILED_STATES]


def unhandled_failures(state: State, flow: Workflow, sub_workflow: int = NO_STEP) -> list[int]:
    """Return the steps with unhandled failures, in the workflow or in the nested workflow that step
    `sub_workflow` stands for. All steps concerned must have ended."""
    flow = with_late_steps_failed(state, flow)
    steps, graph = flow.steps, state.tables.workflows.graphs[flow.id]
    direct_steps = [
        step_index for step_index, owner in enumerate(graph.owners) if owner == sub_workflow
    ]
    if not any(steps[step_index].state in FAILED_STATES for step_index in direct_steps):
        return []
    is_implicit, bypassed = has_implicit_rule(state, flow.plans), set[int]()
    if not is_implicit or any(plan.handles_failure is False for plan in flow.plans):
        bypassed = _bypassed_steps(flow, graph, direct_steps, is_implicit=is_implicit)
    essential_steps = set[int]()  # steps that the workflow could not do without
    for step_index in reversed(direct_steps):
        did_not_complete = steps[step_index].state in (lifecycle.SKIPPED, *FAILED_STATES)
        if did_not_complete and not _continues_without(
            flow,
            graph,
            step_index,
            essential_steps,
            is_implicit=is_implicit,
            is_bypassed=step_index in bypassed,
        ):
            essential_steps.add(step_index)
    return [
        step_index
        for step_index in direct_steps
        if step_index in essential_steps and steps[step_index].state in FAILED_STATES
    ]


def fails_regardless_of(state: State, flow: Workflow, step_index: int) -> bool:
    """Return whether the workflow, or a nested workflow around this running step, ends without
    success whatever the step does."""
    if flow.cancelled is not None or flow.plans[step_index].on_workflow_failure:
        return True
    waiting = (
        plan for plan, step in zip(flow.plans, flow.steps, strict=True) if step.state == WAITING
    )
    if any(map(_may_be_fallback, waiting)):
        return False
    owners = state.tables.workflows.graphs[flow.id].owners
    while step_index != NO_STEP:
        step_index = owners[step_index]
        if unhandled_failures(state, flow, step_index):
            return True
    return False


def _may_be_fallback(plan: StepPlan) -> bool:
    if plan.teardown_of is not None or plan.handles_failure is False:
        return False
    return bool(plan.handles_failure) or any(edge.on == "failure" for edge in plan.after)


def failure_of(state: State, flow: Workflow, step_index: int) -> tuple[int, str]:
    """Return the state and the reason that a failed step passes on to its workflow."""
    step = with_late_steps_failed(state, flow).steps[step_index]
    status = lifecycle.STATUS[step.state]
    return step.state, f"step {flow.plans[step_index].id} {status}: {step.reason}"


def with_late_steps_failed(state: State, flow: Workflow) -> Workflow:
    """Return the workflow, or a copy in which the steps that outlasted its timeout have failed.
    They have completed only so that they can be undone."""
    if not flow.is_late(state.now_ms) or flow.state == lifecycle.COMPLETED:
        return flow
    steps = [*flow.steps]
    for step_index, step in enumerate(flow.steps):
        is_late = step.started_ms < flow.deadline_ms <= step.ended_ms
        has_completed = step.state == lifecycle.COMPLETED and not step.marked
        if is_late and has_completed and flow.plans[step_index].finishes_once_begun(state.level):
            steps[step_index] = replace(step, state=lifecycle.FAILED, reason=TIMEOUT_REASON)
    return replace(flow, steps=steps)


def _bypassed_steps(
    flow: Workflow, graph: Graph, direct_steps: list[int], *, is_implicit: bool
) -> set[int]:
    """Return the steps needed by a dependent that ran although too little work had completed."""
    bypassed, notifications = set[int](), set[int]()
    for step_index in sorted({each for step in direct_steps for each in graph.followers[step]}):
        plan, step = flow.plans[step_index], flow.steps[step_index]
        sibling = _at_same_level(graph, step_index, direct_steps[0])
        if sibling == NO_STEP or not step.started_ms or step.marked:
            continue
        handles, required = flow.plans[sibling].handles_failure, plan.join or len(plan.after)
        handles = True if handles is None and is_implicit else handles
        fulfilled = [edge for edge in plan.after if is_fulfilled(edge, flow.steps[edge.step])]
        quorums = {edge.step for edge in fulfilled if edge.at_least}
        by_work = by_failure = 0
        for edge in fulfilled:
            if edge.step in quorums or flow.steps[edge.step].state == lifecycle.COMPLETED:
                by_work += edge.step not in notifications
            else:
                by_failure += 1
        if by_work + (0 if handles is False else by_failure) < required:
            notifications.add(sibling)
        is_teardown = flow.plans[sibling].teardown_of is not None
        if by_work + (by_failure if handles else 0) < required and not is_teardown:
            needs = ("success",) if handles else ("success", "ended")
            bypassed |= {edge.step for edge in plan.after if edge.on in needs} - quorums
    return bypassed


def _continues_without(
    flow: Workflow,
    graph: Graph,
    step_index: int,
    essential_steps: Container[int],
    *,
    is_implicit: bool,
    is_bypassed: bool,
) -> bool:
    has_success_edge, is_essential = False, is_bypassed
    step = flow.steps[step_index]
    can_be_replaced = step.state in FAILED_STATES and not flow.is_late(step.ended_ms)
    for dependent_index in graph.followers[step_index]:
        sibling = _at_same_level(graph, dependent_index, step_index)
        if sibling == NO_STEP:
            continue
        dependent = flow.steps[dependent_index]
        has_run = dependent.started_ms > 0
        edge_conditions = {
            edge.on for edge in flow.plans[dependent_index].after if edge.step == step_index
        }
        if not is_implicit or flow.plans[sibling].handles_failure is not None:
            handles = flow.plans[sibling].handles_failure and edge_conditions != {"success"}
        else:
            reads_outcome = (
                sibling == dependent_index
                and outcome_ref(step_index) in flow.plans[dependent_index].inputs
            )
            handles = "failure" in edge_conditions and not reads_outcome
        is_fallback = handles and has_run
        if can_be_replaced and is_fallback and sibling not in essential_steps:
            return True
        if "success" in edge_conditions:
            has_success_edge = True
            is_essential = is_essential or (not has_run and sibling in essential_steps)
    return has_success_edge and not is_essential


def record_fallbacks(flow: Workflow, graph: Graph) -> None:
    """Set `handles_failure` in the stored workflows of a cluster that stops at level 13. A step
    stays a fallback if the old rule made it one, and no other step needs what it replaces."""
    plans = [*flow.plans]
    needed = {edge.step for plan in plans for edge in plan.after if edge.on == "success"}
    for step_index, plan in enumerate(flow.plans):
        edges = [edge for edge in plan.after if edge.on != "success"]
        if not edges or any(edge.on != "failure" or edge.step in needed for edge in edges):
            continue
        sibling = _at_same_level(graph, step_index, edges[0].step)
        reads = sibling == step_index and any(outcome_ref(e.step) in plan.inputs for e in edges)
        if sibling != NO_STEP and not reads:
            plans[sibling] = replace(plans[sibling], handles_failure=True)
            flow.plans = tuple(plans)


def _at_same_level(graph: Graph, dependent: int, step_index: int) -> int:
    """Return `dependent` or its enclosing step at the nesting level of `step_index`, or NOBODY if
    `dependent` is outside that nested workflow."""
    while dependent != NO_STEP and graph.owners[dependent] != graph.owners[step_index]:
        dependent = graph.owners[dependent]
    return dependent


def has_begun_without(flow: Workflow, step_index: int, others: Container[int]) -> bool:
    """Return whether this step completed, and would have started without the `others` steps or
    without further items of theirs."""
    is_completed = flow.steps[step_index].state == lifecycle.COMPLETED
    return is_completed and would_begin_without(flow, step_index, others)


def would_begin_without(flow: Workflow, step_index: int, others: Container[int]) -> bool:
    plan = flow.plans[step_index]
    if not plan.after or plan.each in others:
        return False
    remaining_edges = [edge for edge in plan.after if edge.step not in others or edge.at_least]
    fulfilled = sum(is_fulfilled(edge, flow.steps[edge.step]) for edge in remaining_edges)
    return fulfilled >= (plan.join or len(plan.after))


def is_unneeded_wait(
    level: int, flow: Workflow, graph: Graph, step_index: int, needed: set[int]
) -> bool:
    """Return whether a step waits for an event or a time that can no longer affect the workflow.
    `needed` caches the steps that were found to be needed, so that many waits search a shared chain
    only once."""
    if flow.steps[step_index].state != RUNNING:
        return False
    if level < LEVEL_12:
        return _is_unneeded_legacy(flow, graph, step_index)
    return _is_unneeded(flow, graph, step_index, needed)


def _is_unneeded(flow: Workflow, graph: Graph, step_index: int, needed: set[int]) -> bool:
    """Return whether all steps that follow this one have started or ended without it, or are
    unneeded waits themselves. The search is iterative, because a chain of waits may be long.

    The step that stands for an included workflow follows all steps of that workflow, but it needs
    only the last ones. These are unneeded when the included workflow itself is."""
    reached_from, stack = {step_index: NO_STEP}, [step_index]
    while stack:
        step = stack.pop()
        dependents = None if step in needed else _waiting_dependents(flow, graph, step)
        if dependents is None:
            while step != NO_STEP:
                needed.add(step)
                step = reached_from[step]
            return False
        unvisited = [each for each in dependents if each not in reached_from]
        reached_from.update(dict.fromkeys(unvisited, step))
        stack += unvisited
    return True


def _waiting_dependents(flow: Workflow, graph: Graph, step_index: int) -> list[int] | None:
    """Return the waiting dependents of a step, which decide whether the step is still needed.
    Return None if it is needed in any case, because a job waits for it or because it is a last step
    of the whole workflow."""
    owner = graph.owners[step_index]
    followers = [dependent for dependent in graph.followers[step_index] if dependent != owner]
    if not followers and owner == NO_STEP:
        return None
    waiting = [
        dependent for dependent in followers or [owner] if flow.steps[dependent].state == WAITING
    ]
    if any(dependent != owner and flow.plans[dependent].wait is None for dependent in waiting):
        return None
    return waiting


def _is_unneeded_legacy(flow: Workflow, graph: Graph, step_index: int) -> bool:
    """Return whether a wait is unneeded by the rule below level 12, under which an included
    workflow needs all of its waits."""
    followers = graph.followers[step_index]
    return bool(followers) and all(
        flow.steps[dependent].state != WAITING
        or (flow.plans[dependent].is_whole and _is_unneeded_legacy(flow, graph, dependent))
        for dependent in followers
    )
