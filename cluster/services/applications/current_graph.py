"""Finds the graph that the deployed code has for a workflow's run, for a rerun."""

from collections.abc import Sequence

from msgspec.structs import replace

from cluster.actors.applications.graph_differences import step_code
from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.applications.rows import Version
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.rows import StepPlan, Workflow
from cluster.services.applications.input_fields import InputFields
from cluster.services.applications.manifest import plans_of
from cluster.services.base.errors import ProblemError
from cluster.services.manifests.stored_manifests import stored_manifest
from cluster.services.workflows.new_events import with_constant_wait
from cluster.services.workflows.waits_in_tenants import with_waits_in_tenant


async def declared_plans(node: NodeParts, flow: Workflow) -> tuple[StepPlan, ...]:
    """Returns the unencrypted steps that a named application declares for a submitted run, with
    that run's input. Returns () if none does. Raises ProblemError."""
    fit = node.registry.code_fit
    versions = filter(None, map(fit.current_version, fit.owners_of(flow)))
    declaring = [each for each in versions if flow.name in each.outline.graphs]
    own = [each for each in declaring if flow.plans[0].spec.queue in each.outline.queues]
    if flow.schedule_id or len(candidates := own or declaring) != 1:
        return ()
    workflow = stored_manifest(node, candidates[0]).workflows[flow.name]
    plans = with_waits_in_tenant(node, await plans_of(node, candidates[0], workflow))
    plans = tuple(_with_options(flow, plan) for plan in plans)
    plans = tuple(with_input(node, flow, plan, plan.id in workflow.fixed) for plan in plans)
    return with_input_fields(node, flow, plans, candidates[0])


def _namesake(flow: Workflow, plan: StepPlan) -> StepPlan | None:
    return next((each for each in flow.plans if each.id == plan.id), None)


def _with_options(flow: Workflow, plan: StepPlan) -> StepPlan:
    if (old := _namesake(flow, plan)) is None:
        return plan
    is_default = plan.spec.priority == JobSpec("").priority
    spec = replace(plan.spec, priority=old.spec.priority) if is_default else plan.spec
    return replace(plan, spec=spec, needs=plan.needs or old.needs)


def with_input(node: NodeParts, flow: Workflow, plan: StepPlan, is_fixed: bool) -> StepPlan:
    """Gives a declared step what the submission had given to the run's step of the same name."""
    if is_fixed or plan.is_whole:
        return with_constant_wait(plan)
    old = _namesake(flow, plan)
    if plan.wait is not None:
        if old is None or old.wait is None:
            raise _no_input(flow, plan)
        return replace(plan, wait=old.wait, needs_new_event=old.needs_new_event)
    if not takes_input(plan):
        return plan
    roots = [each for each in flow.plans if takes_input(each)]
    source = old if old in roots else roots[0] if len({each.texts for each in roots}) == 1 else None
    if source is None:
        raise _no_input(flow, plan)
    spec = replace(plan.spec, payload_types=source.spec.payload_types)
    if source.spec.name == spec.name:  # The payload was written for the run's contract.
        spec = replace(spec, contract=source.spec.contract)
    return replace(plan, spec=spec, texts=(_plain(node, source.texts[0]),))


def with_input_fields(
    node: NodeParts, flow: Workflow, plans: Sequence[StepPlan], version: Version
) -> tuple[StepPlan, ...]:
    """Gives the later steps of a version's graph the fields of the run's input that their
    namesakes have got. Raises ProblemError if a step would miss a field."""
    fields = InputFields(node, flow, version)
    completed = list[StepPlan]()
    for plan in plans:
        if (with_fields := fields.added_to(plans, plan)) is None:
            raise _no_input(flow, plan)
        completed.append(with_fields)
    return tuple(completed)


def takes_input(plan: StepPlan) -> bool:
    return plan.has_job and not plan.after and not plan.is_group


def _no_input(flow: Workflow, plan: StepPlan) -> ProblemError:
    return ProblemError(
        "conflict",
        f"Step {plan.id} of the current graph needs an input that workflow {flow.id} does not "
        "have. Nothing was changed. Pass the steps as `graph`, in Python as "
        "graph=flow.definition(...), or submit the workflow again.",
    )


def _plain(node: NodeParts, text: bytes) -> bytes:
    return node.data_keys.decrypt(text) if node.data_keys.is_on else text


def is_same_graph(node: NodeParts, old: Sequence[StepPlan], new: Sequence[StepPlan]) -> bool:
    """Returns whether two graphs run the same steps with the same payloads in the same queues."""

    def comparable(plans: Sequence[StepPlan]) -> dict[str, object]:
        return {
            plan.id: (
                step_code(plans, plan, lambda text: _plain(node, text), is_fixed=plan.has_job),
                plan.has_job and plan.spec.queue,
            )
            for plan in plans
        }

    return old is new or comparable(old) == comparable(new)
