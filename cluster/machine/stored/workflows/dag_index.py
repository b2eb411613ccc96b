"""Indexes the DAG of a workflow once, so that the end of a step touches only its dependents."""

from collections.abc import Mapping, Sequence
from functools import reduce
from operator import or_

from msgspec import Struct

from cluster.machine.stored.workflows.rows import StepPlan

NO_STEP = -1


class Teardown(Struct, frozen=True, gc=False):
    """The steps before a teardown step, as bit sets. See `teardowns`."""

    ancestors: int
    scope: int


class Graph(Struct, frozen=True, gc=False):
    """Lookup tables derived from a workflow's definition. All values are step indexes.

    * `followers`: the direct dependents of each step, in order.
    * `outcome_needed`: the steps whose outcome a later step or an undo reads.
    * `lists`: the steps whose output a map step iterates over.
    * `waits`: the steps that wait for an event or a time.
    * `owners`: for each step, the step that stands for its nested workflow, or NO_STEP. That step
      comes after the nested steps.
    * `entries`: for a nested step, the first step of each enclosing workflow. If one of these is
      skipped, its whole workflow is skipped.
    * `items_needed`: the map steps whose items' outputs a later step reads.
    * `teardowns`: the teardown steps, in order.
    * `handlers`: those of them that are failure handlers.
    """

    followers: tuple[tuple[int, ...], ...]
    outcome_needed: frozenset[int]
    lists: frozenset[int]
    waits: tuple[int, ...]
    owners: tuple[int, ...]
    entries: Mapping[int, tuple[int, ...]]
    items_needed: frozenset[int]
    teardowns: Mapping[int, Teardown]
    handlers: tuple[int, ...]


def graph_of(plans: Sequence[StepPlan]) -> Graph:
    followers: list[list[int]] = [[] for _ in plans]
    outcomes_read = [step_index for step_index, plan in enumerate(plans) if plan.undo is not None]
    owners = [NO_STEP] * len(plans)
    for step_index, plan in enumerate(plans):
        for step in dict.fromkeys(edge.step for edge in plan.after):
            followers[step].append(step_index)
            if plan.is_whole:
                owners[step] = step_index
        outcomes_read += plan.sources()
    return Graph(
        followers=tuple(map(tuple, followers)),
        outcome_needed=frozenset(outcomes_read),
        lists=frozenset(plan.each for plan in plans if plan.each is not None),
        waits=tuple(step_index for step_index, plan in enumerate(plans) if plan.wait is not None),
        owners=tuple(owners),
        entries=_entries(plans, owners),
        items_needed=items_needed(plans),
        teardowns=_teardowns(plans, followers),
        handlers=tuple(
            [step_index for step_index, plan in enumerate(plans) if plan.on_workflow_failure]
        ),
    )


def items_needed(plans: Sequence[StepPlan]) -> frozenset[int]:
    if not (maps := frozenset(n for n, plan in enumerate(plans) if plan.is_group)):
        return maps
    return maps.intersection(each for plan in plans for each in (plan.each, *plan.item_sources()))


def _teardowns(plans: Sequence[StepPlan], followers: list[list[int]]) -> dict[int, Teardown]:
    setups = {n: plan.teardown_of for n, plan in enumerate(plans) if plan.teardown_of is not None}
    if not setups:
        return {}
    ancestors, subtrees = [0] * len(plans), [1 << n for n in range(len(plans))]
    edges = [(step, later) for step, dependents in enumerate(followers) for later in dependents]
    for step, later in edges:
        ancestors[later] |= ancestors[step] | 1 << step
    for step, later in reversed(edges):
        subtrees[step] |= subtrees[later]
    for step_index, plan in enumerate(plans):  # A nested workflow is set up by all of its steps.
        for edge in plan.after if plan.is_whole else ():
            subtrees[step_index] |= subtrees[edge.step]
    return {
        n: Teardown(ancestors[n], ancestors[n] & reduce(or_, (subtrees[s] for s in steps), 0))
        for n, steps in setups.items()
    }


def _entries(plans: Sequence[StepPlan], owners: Sequence[int]) -> dict[int, tuple[int, ...]]:
    """Map each nested step to the first step of every nested workflow that encloses it. All first
    steps of a nested workflow have the same dependencies, so one of them represents the rest."""
    first_steps: dict[int, int] = {}  # by the step that stands for the workflow
    entries_by_step: dict[int, tuple[int, ...]] = {}
    enclosing: dict[int, tuple[int, ...]] = {}  # enclosing workflows, the outermost first
    for step_index in reversed(range(len(plans))):  # owners before their nested steps
        owner = owners[step_index]
        if owner != NO_STEP:
            enclosing[step_index] = (*enclosing.get(owner, ()), owner)
    for step_index, sub_workflows in enclosing.items():
        dependency_scopes = [enclosing.get(edge.step, ()) for edge in plans[step_index].after]
        for sub_workflow in set(sub_workflows).difference(*dependency_scopes):
            first_steps[sub_workflow] = min(first_steps.get(sub_workflow, step_index), step_index)
    for step_index, sub_workflows in enclosing.items():
        entries = tuple(
            e for sub_workflow in sub_workflows if (e := first_steps[sub_workflow]) != step_index
        )
        if entries:
            entries_by_step[step_index] = entries
    return entries_by_step
