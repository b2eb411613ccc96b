"""Derives the outline and the version of a graph from its stored steps."""

from collections.abc import Sequence

from cluster.machine.stored.workflows.rows import (
    FAILURES_REF,
    REFS_WITHOUT_STEP,
    StepPlan,
    parse_ref,
)
from quorate.wire.workflow_graphs import (
    AFTER_FAILURE,
    FAILURES_INPUT,
    StepOutline,
    graph_version,
    input_name,
)


def input_names(plans: Sequence[StepPlan], plan: StepPlan) -> tuple[str, ...]:
    refs = {*plan.inputs} - REFS_WITHOUT_STEP
    outputs = [plans[ref].id for ref in refs if ref >= 0]  # A graph can have 10,000 of these.
    sources = [parse_ref(ref) for ref in refs if ref < 0]
    if FAILURES_REF in plan.inputs:
        outputs.append(FAILURES_INPUT)
    if plan.each is not None:
        sources.append((plan.each, "each"))
    return tuple(sorted(outputs + [input_name(plans[step].id, form) for step, form in sources]))


def outline_of(plans: Sequence[StepPlan], plan: StepPlan) -> StepOutline:
    if plan.on_workflow_failure:
        return StepOutline(plan.spec.name, input_names(plans, plan), AFTER_FAILURE)
    after = tuple(sorted({(plans[edge.step].id, edge.on) for edge in plan.after}))
    if not plan.has_job:
        return StepOutline("", (), after)
    return StepOutline(plan.spec.name, input_names(plans, plan), after)


def version_of(plans: Sequence[StepPlan]) -> str:
    return graph_version({plan.id: outline_of(plans, plan) for plan in plans})
