"""Decides when a teardown step runs, and which steps a retry repeats because of it.

The *scope* of a teardown is its setup steps and the steps between them and the teardown.

Invariant: no step of a scope starts after its teardown has, unless the setups run again first. The
whole scope then runs again, because its results may have lived in what was torn down.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from cluster.machine.jobs import lifecycle
from cluster.machine.workflows.dag_index import Graph
from cluster.machine.workflows.step_readiness import StepVerdict
from cluster.machine.workflows.table import Workflow

TORN_DOWN = "its setup was torn down: retry the workflow, which runs the setup again"


def teardown_verdict(flow: Workflow, graph: Graph, step_index: int) -> tuple[StepVerdict, str]:
    """A teardown waits for all its ancestors. Its direct dependency may be skipped because of one
    failed branch, while another branch still runs."""
    steps, ancestors = flow.steps, graph.teardowns[step_index].ancestors
    if not all(steps[each].is_over for each in _members(ancestors)):
        return StepVerdict.WAIT, ""
    if setups := flow.plans[step_index].teardown_of:
        if not any(steps[n].state == lifecycle.COMPLETED or steps[n].completed for n in setups):
            return StepVerdict.SKIP, "its setup did not complete"
    elif not any(steps[each].started_ms for each in _members(ancestors)):
        return StepVerdict.SKIP, "no step before it has run"
    return StepVerdict.START, ""


def _members(bits: int) -> Iterator[int]:
    """Yield the steps of a bit set, the last step first."""
    while bits:
        yield (last := bits.bit_length() - 1)
        bits ^= 1 << last


def _closed_scopes(flow: Workflow, graph: Graph) -> Iterator[tuple[int, int]]:
    """Yield each teardown that has started, with its scope."""
    for step_index, teardown in graph.teardowns.items():
        plan = flow.plans[step_index]
        if any(plan.id in flow.steps[setup].torn_down_by for setup in plan.teardown_of or ()):
            yield step_index, teardown.scope


def is_torn_down(flow: Workflow, graph: Graph, step_index: int) -> bool:
    return any(scope >> step_index & 1 for _, scope in _closed_scopes(flow, graph))


def scopes_to_repeat(
    flow: Workflow, graph: Graph, step_indexes: Collection[int], *, downstream: bool = True
) -> set[int]:
    """Return the torn-down scopes, with their teardowns, that must run again if these steps do.
    With `downstream`, all dependents of those steps run again too."""
    closed, repeated = dict(_closed_scopes(flow, graph)), 0
    while closed:
        affected = repeated | sum(1 << each for each in step_indexes)
        for step_index, plan in enumerate(flow.plans if downstream else ()):
            affected |= any(affected >> edge.step & 1 for edge in plan.after) << step_index
        reached = [teardown for teardown, scope in closed.items() if scope & affected]
        if not reached:
            break
        for teardown in reached:
            repeated |= closed.pop(teardown) | 1 << teardown
    return set(_members(repeated))
