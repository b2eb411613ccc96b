"""Decides which step failures a workflow has handled, and which waits it no longer needs.

If a join needs only some of its dependencies, the others may fail. A step that runs on the failure
of another is a fallback, such as an email when a text message fails, and handles that failure.

A step that receives the failed step's outcome, or runs on any end, only reports the failure. An
order that could not be shipped is still undone, even if someone was notified. Nothing handles the
timeout of the workflow.
"""

from __future__ import annotations

from collections.abc import Container

from cluster.machine.feature_level_support import LEVEL_9, LEVEL_12
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State
from cluster.machine.workflows.commands import outcome_of
from cluster.machine.workflows.dag_index import NOBODY, Graph
from cluster.machine.workflows.step_readiness import is_fulfilled
from cluster.machine.workflows.table import RUNNING, WAITING, Workflow

BAD = (lifecycle.FAILED, lifecycle.CANCELLED)
NOT_NEEDED = "no step needs it any more"


def failures(state: State, flow: Workflow) -> list[int]:
    """Return the steps whose failures make the workflow fail."""
    if state.level >= LEVEL_9:
        return unhandled(flow, state.tables.workflows.graphs[flow.id])
    return [place for place, step in enumerate(flow.steps) if step.state in BAD]


def unhandled(flow: Workflow, graph: Graph, sub_workflow: int = NOBODY) -> list[int]:
    """Return the steps with unhandled failures, in the workflow or in the nested workflow that step
    `sub_workflow` stands for. All steps concerned must have ended."""
    steps = flow.steps
    own = [place for place, owner in enumerate(graph.owners) if owner == sub_workflow]
    if not any(steps[place].state in BAD for place in own):
        return []
    missed = set[int]()  # steps that the workflow could not do without
    for place in reversed(own):
        is_lost = steps[place].state in (lifecycle.SKIPPED, *BAD)
        if is_lost and not _continues_without(flow, graph, place, missed):
            missed.add(place)
    return [place for place in own if place in missed and steps[place].state in BAD]


def _continues_without(flow: Workflow, graph: Graph, place: int, missed: Container[int]) -> bool:
    is_followed = is_missed = False
    step = flow.steps[place]
    can_be_replaced = step.state in BAD and not flow.is_late(step.ended_ms)
    for later in graph.followers[place]:
        sibling = _at_same_level(graph, later, place)
        if sibling == NOBODY:
            continue
        follower = flow.steps[later]
        has_run = follower.started_ms > 0
        on = {edge.on for edge in flow.plans[later].after if edge.step == place}
        reads_outcome = sibling == later and outcome_of(place) in flow.plans[later].inputs
        is_fallback = "failure" in on and has_run and not reads_outcome
        if can_be_replaced and is_fallback and sibling not in missed:
            return True
        if "success" in on:
            is_followed = True
            is_missed = is_missed or (not has_run and sibling in missed)
    return is_followed and not is_missed


def _at_same_level(graph: Graph, later: int, place: int) -> int:
    """Return `later` or its enclosing step at the nesting level of `place`, or NOBODY if `later` is
    outside that nested workflow."""
    while later != NOBODY and graph.owners[later] != graph.owners[place]:
        later = graph.owners[later]
    return later


def has_begun_without(flow: Workflow, place: int, others: Container[int]) -> bool:
    """Return whether this step completed, and would have started without the `others` steps or
    without further items of theirs."""
    is_completed = flow.steps[place].state == lifecycle.COMPLETED
    return is_completed and would_begin_without(flow, place, others)


def would_begin_without(flow: Workflow, place: int, others: Container[int]) -> bool:
    plan = flow.plans[place]
    if not plan.after or plan.each in others:
        return False
    left = [edge for edge in plan.after if edge.step not in others or edge.at_least]
    fulfilled = sum(is_fulfilled(edge, flow.steps[edge.step]) for edge in left)
    return fulfilled >= (plan.join or len(plan.after))


def is_idle(level: int, flow: Workflow, graph: Graph, place: int, needed: set[int]) -> bool:
    """Return whether a step waits for an event or a time that can no longer affect the workflow.
    `needed` caches the steps that were found to be needed, so that many waits search a shared chain
    only once."""
    if flow.steps[place].state != RUNNING:
        return False
    if level < LEVEL_12:
        return _is_unneeded_legacy(flow, graph, place)
    return _is_unneeded(flow, graph, place, needed)


def _is_unneeded(flow: Workflow, graph: Graph, place: int, needed: set[int]) -> bool:
    """Return whether all steps that follow this one have started or ended without it, or are
    unneeded waits themselves. The search is iterative, because a chain of waits may be long.

    The step that stands for an included workflow follows all steps of that workflow, but it needs
    only the last ones. These are unneeded when the included workflow itself is."""
    reached_from, stack = {place: NOBODY}, [place]
    while stack:
        step = stack.pop()
        later = None if step in needed else _waiting_behind(flow, graph, step)
        if later is None:
            while step != NOBODY:
                needed.add(step)
                step = reached_from[step]
            return False
        new = [each for each in later if each not in reached_from]
        reached_from.update(dict.fromkeys(new, step))
        stack += new
    return True


def _waiting_behind(flow: Workflow, graph: Graph, place: int) -> list[int] | None:
    """Return the waiting dependents of a step, which decide whether the step is still needed.
    Return None if it is needed in any case, because a job waits for it or because it is a last step
    of the whole workflow."""
    owner = graph.owners[place]
    followers = [later for later in graph.followers[place] if later != owner]
    if not followers and owner == NOBODY:
        return None
    waiting = [later for later in followers or [owner] if flow.steps[later].state == WAITING]
    if any(later != owner and flow.plans[later].wait is None for later in waiting):
        return None
    return waiting


def _is_unneeded_legacy(flow: Workflow, graph: Graph, place: int) -> bool:
    """Return whether a wait is unneeded by the rule below level 12, under which an included
    workflow needs all of its waits."""
    followers = graph.followers[place]
    return bool(followers) and all(
        flow.steps[later].state != WAITING
        or (flow.plans[later].is_whole and _is_unneeded_legacy(flow, graph, later))
        for later in followers
    )
