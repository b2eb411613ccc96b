"""Decides whose events the `wait_for` steps of a workflow receive, if its sender has no tenant."""

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.principals import PRINCIPAL

Plans = tuple[StepPlan, ...]


def with_waits_in_tenant(node: NodeParts, plans: Plans) -> Plans:
    """If all jobs of a workflow are in one tenant's queues, moves its waits into that tenant. A
    name that already has a tenant stays as it is."""
    if PRINCIPAL.get().tenant or all(plan.wait is None for plan in plans):
        return plans
    owner_of = node.data_keys.owner_of
    queues = [plan.spec.queue for plan in plans if plan.has_job]
    owners = {*map(owner_of, queues)}
    if len(owners) != 1 or NO_TENANT in owners:
        return plans
    prefix = f"{owners.pop()}."

    def moved(plan: StepPlan) -> StepPlan:
        wait, spec = plan.wait, plan.spec
        if wait is not None and wait.event and owner_of(wait.event) == NO_TENANT:
            wait = replace(wait, event=prefix + wait.event)
        if owner_of(spec.queue) == NO_TENANT:
            spec = replace(spec, queue=queues[0])
        return replace(plan, wait=wait, spec=spec)

    return tuple(plan if plan.has_job else moved(plan) for plan in plans)
