"""Decides when a teardown step runs, and which steps a retry repeats because of it.

The *scope* of a teardown is its setup steps and the steps between them and the teardown.

Invariant: no step of a scope starts after its teardown has, unless the setups run again first. The
whole scope then runs again, because its results may have lived in what was torn down.

Invariant: a completed setup does not run again before its teardown has completed. If the setup is
reset earlier, the teardown is *owed*: it keeps its payload, runs ahead of its scope, and then waits
for its regular turn.
"""

from collections.abc import Collection, Container, Iterator
from contextlib import suppress

from cluster.machine.reducers.workflows.failure_handlers import skip_reason
from cluster.machine.reducers.workflows.input_types import types_of_inputs
from cluster.machine.reducers.workflows.step_readiness import (
    StepStartError,
    StepVerdict,
    payload_of,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.dag_index import Graph
from cluster.machine.stored.workflows.rows import RUNNING, Workflow

TORN_DOWN = "its setup was torn down: retry the workflow, which runs the setup again"


def teardown_verdict(
    state: State, flow: Workflow, graph: Graph, step_index: int
) -> tuple[StepVerdict, str]:
    """A teardown waits for all its ancestors. Its direct dependency may be skipped because of one
    failed branch, while another branch still runs."""
    steps, ancestors = flow.steps, graph.teardowns[step_index].ancestors
    if not all(steps[each].is_over for each in _members(ancestors)):
        return StepVerdict.WAIT, ""
    if flow.plans[step_index].on_workflow_failure:
        if reason := skip_reason(state, flow, step_index):
            return StepVerdict.SKIP, reason
    elif flow.plans[step_index].teardown_of:
        if not completed_setups(flow, step_index):
            return StepVerdict.SKIP, "its setup did not complete"
    elif not any(steps[each].started_ms for each in _members(ancestors)):
        return StepVerdict.SKIP, "no step before it has run"
    return StepVerdict.START, ""


def completed_setups(flow: Workflow, step_index: int) -> list[int]:
    """Return the setups of a teardown that have completed, wholly or for some items."""
    steps, setups = flow.steps, flow.plans[step_index].teardown_of or ()
    return [n for n in setups if steps[n].state == lifecycle.COMPLETED or steps[n].completed]


def note_owed_teardowns(state: State, flow: Workflow, step_indexes: Container[int]) -> None:
    """Keep the payloads of the teardowns that these steps still need. Call it before a reset."""
    for step_index in state.tables.workflows.graphs[flow.id].teardowns:
        step = flow.steps[step_index]
        if step.owed_payload is not None or step.state in (lifecycle.COMPLETED, lifecycle.SKIPPED):
            continue
        if any(setup in step_indexes for setup in completed_setups(flow, step_index)):
            with suppress(StepStartError):  # With these inputs, the teardown can never start.
                step.owed_types = types_of_inputs(state, flow, flow.plans[step_index])
                step.owed_payload = payload_of(state, flow, flow.plans[step_index])
                state.tables.warm.note_workflow(flow.id, len(step.owed_payload))


def may_start_owed(flow: Workflow, graph: Graph, step_index: int) -> bool:
    """An owed teardown waits for the jobs of its scope, and for the owed teardowns before it."""
    teardown = graph.teardowns[step_index]
    for each in _members(teardown.ancestors):
        step = flow.steps[each]
        if step.owed_payload is not None and not step.is_over:
            return False
        if teardown.scope >> each & 1 and step.state == RUNNING and flow.plans[each].has_job:
            return False
    return True


def awaits_owed_teardown(flow: Workflow, graph: Graph, step_index: int) -> bool:
    """Return whether a teardown must run before this step. Raises StepStartError if it failed."""
    for each, teardown in graph.teardowns.items():
        if flow.steps[each].owed_payload is not None and teardown.scope >> step_index & 1:
            if flow.steps[each].is_over:
                raise StepStartError(
                    f"teardown {flow.plans[each].id} has not removed the previous setup: retry the "
                    "workflow. If you have cleaned up by hand, first mark the teardown as completed"
                )
            return True
    return False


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
    flow: Workflow,
    graph: Graph,
    step_indexes: Collection[int],
    *,
    downstream: bool = True,
    resets_setups: bool = False,
) -> set[int]:
    """Return the torn-down scopes, with their teardowns, that must run again if these steps do.
    With `downstream`, all dependents of those steps run again too. With `resets_setups`, a scope
    also counts if a completed setup is among those steps, because its teardown will be owed."""
    triggers, repeated = dict(_closed_scopes(flow, graph)), 0
    for teardown in graph.teardowns if resets_setups else ():
        triggers.setdefault(teardown, sum({1 << n for n in completed_setups(flow, teardown)}))
    while triggers:
        affected = repeated | sum(1 << each for each in step_indexes)
        for step_index, plan in enumerate(flow.plans if downstream else ()):
            affected |= any(affected >> edge.step & 1 for edge in plan.after) << step_index
        reached = [teardown for teardown, steps in triggers.items() if steps & affected]
        if not reached:
            break
        for teardown in reached:
            del triggers[teardown]
            repeated |= graph.teardowns[teardown].scope | 1 << teardown
    return set(_members(repeated))
