"""Gives a run another graph, for a rerun with the code that is deployed now."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_14
from cluster.machine.reducers.workflows.handled_events import protect_topics
from cluster.machine.reducers.workflows.outline import outline_of
from cluster.machine.reducers.workflows.step_ending import note_unmet_conditions
from cluster.machine.reducers.workflows.teardowns import scopes_to_repeat
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.commands import RerunWithGraph
from cluster.machine.stored.workflows.dag_index import Graph, graph_of
from cluster.machine.stored.workflows.rows import Step, StepPlan, Workflow


def new_plans(state: State, flow: Workflow, command: RerunWithGraph) -> tuple[StepPlan, ...]:
    """Return the command's steps, or else those of the run's schedule, or else (). The command's
    steps get the run's rule for failures."""
    if command.plans and (rule := flow.plans[0].failure_rule):
        return tuple(replace(plan, failure_rule=rule) for plan in command.plans)
    scheduled = state.tables.schedule_workflows.find(flow.schedule_id)
    return command.plans or (scheduled.steps if scheduled is not None else ())


def with_graph(flow: Workflow, plans: tuple[StepPlan, ...]) -> Workflow:
    """Return a preview of the run with these plans. Each step has the progress of its namesake."""
    by_id = {plan.id: step for plan, step in zip(flow.plans, flow.steps, strict=True)}
    counts = {flow.plans[step_index].id: count for step_index, count in flow.reruns.items()}
    return replace(
        flow,
        plans=plans,
        steps=[by_id.get(plan.id) or Step() for plan in plans],
        reruns={n: counts[plan.id] for n, plan in enumerate(plans) if plan.id in counts},
    )


def steps_to_keep(
    flow: Workflow, preview: Workflow, graph: Graph, roots: set[int], same_items: set[str]
) -> dict[int, int]:
    """Return the steps that keep their results, as new index -> old index. Such a step has ended
    well, is the same in both graphs, has stored what the new graph reads, and follows only other
    such steps. `roots` run again in any case."""
    old_indexes = {plan.id: step_index for step_index, plan in enumerate(flow.plans)}
    cleared = set(roots)
    for step_index, (plan, step) in enumerate(zip(preview.plans, preview.steps, strict=True)):
        if (
            step.state not in (lifecycle.COMPLETED, lifecycle.SKIPPED)
            or _definition(flow.plans, old_indexes[plan.id])
            != _definition(preview.plans, step_index)
            or (plan.id not in same_items and plan.items != flow.plans[old_indexes[plan.id]].items)
            or (step_index in graph.outcome_needed and not step.outcome)
            or (step_index in graph.items_needed and step.completed and not step.output_bytes)
        ):
            cleared.add(step_index)
    cleared |= scopes_to_repeat(preview, graph, cleared, resets_setups=True)
    kept: dict[int, int] = {}
    for step_index, plan in enumerate(preview.plans):
        is_ready = all(edge.step in kept for edge in plan.after)
        if is_ready and step_index not in cleared:
            kept[step_index] = old_indexes[plan.id]
    return kept


def _definition(plans: Sequence[StepPlan], step_index: int) -> object:
    """Return what decides whether and for what a step runs. Payloads may be encrypted, and are not
    compared."""
    plan = plans[step_index]
    conditions = {(plans[edge.step].id, edge.at_least, str(edge.when)) for edge in plan.after}
    kind = plan.is_group, plan.is_whole, plan.undo is None, plan.teardown_of is None
    return outline_of(plans, plan), conditions, plan.join, kind


def replace_graph(
    state: State, flow: Workflow, plans: tuple[StepPlan, ...], kept: Mapping[int, int]
) -> None:
    """Replace the plans of a reopened workflow, all of whose other steps have been reset."""
    table = state.tables.workflows
    for old_index in kept.values():
        table.unwatch_jobs(flow, old_index)
    moved = with_graph(flow, plans)
    flow.steps, flow.reruns = moved.steps, moved.reruns
    if state.level >= LEVEL_14:
        flow.replaced_graphs += 1
    table.usage.add(flow.owner, -1)
    table.set_plans(flow, plans)
    table.graphs[flow.id] = graph_of(plans)
    table.usage.add(flow.owner)
    protect_topics(state, flow)
    for plan, step in zip(plans, flow.steps, strict=True):
        if plan.teardown_of is None:
            step.owed_payload = None
    for step_index in kept:
        note_unmet_conditions(state, flow, step_index)
