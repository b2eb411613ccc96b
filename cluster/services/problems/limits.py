"""Finds the quotas, queue limits and circuit breakers that refuse or hold back work."""

from collections import Counter
from functools import partial

from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.quota_reservations import QuotaRefusal
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.services.access.principals import prefix_for_tenant
from cluster.services.access.quota_enforcement import count_schedules, submissions_max
from cluster.services.access.tenant_name_prefixes import task_name_for_caller
from cluster.services.problems.finding import Finding, Findings, counted, stored

REFUSAL_SHOWN_MS = 60_000  # the period of the quotas per minute


def refusing_limits(node: NodeParts) -> Findings:
    state = node.raft.state
    pending = Counter[str]()  # by tenant
    for queue in {row.name for row in state.tables.queues.values()}.union(node.queue_refusals):
        jobs = views.pending_in_queue(state, queue)
        pending[prefix_owner(queue)] += jobs
        yield _full_queue(node, queue, jobs)
    refusing = _recently_refusing(node, pending)
    for tenant, jobs in pending.items():  # A full quota also holds back scheduled runs.
        if tenant and 0 < (maximum := views.tenant(state, tenant).jobs_max) <= jobs:
            refusing[tenant, "jobs"] = maximum
        yield None
    for (tenant, quota), maximum in refusing.items():
        flag = quota.removesuffix("_per_minute")
        facts = {"quota": quota, "flag": flag, "maximum": f"{maximum:,}"}
        owner = prefix_for_tenant(tenant)
        yield Finding("quota_exceeded", (tenant, quota), tenant, facts, owner=owner)


def _full_queue(node: NodeParts, queue: str, jobs: int) -> Finding | None:
    maximum = node.settings.queue_jobs_max
    control = node.raft.state.tables.controls.queues.get(queue)
    if control is not None and control.jobs_max:
        maximum = min(maximum, control.jobs_max)
    refusal = node.queue_refusals.get(queue)
    if jobs >= maximum:
        refused = "new ones"
    elif refusal and _is_recent(node, refusal) and jobs + refusal.wanted > maximum:
        refused = f"a batch of {refusal.wanted:,}"
    else:
        node.queue_refusals.pop(queue, None)
        return None
    facts = {"jobs": counted(maximum, "pending job"), "refused": refused}
    return Finding("queue_full", (queue,), stored(queue), facts, queues=(queue,))


def _is_recent(node: NodeParts, refusal: QuotaRefusal) -> bool:
    return node.clock.monotonic_ms() - refusal.at_ms < REFUSAL_SHOWN_MS


def _recently_refusing(node: NodeParts, pending: Counter[str]) -> dict[tuple[str, str], int]:
    """Returns the value of each quota that has just refused a request, and has no more room now."""
    found = {}
    for (tenant, quota), refusal in [*node.quota_refusals.items()]:
        row = views.tenant(node.raft.state, tenant)
        maximum, used = {
            "jobs": (row.jobs_max, pending[tenant]),
            "schedules": (row.schedules_max, count_schedules(node, tenant)),
            "submissions_per_minute": (submissions_max(row), refusal.maximum),
            "bytes_per_minute": (row.bytes_max, refusal.maximum),
        }[quota]
        is_recent = _is_recent(node, refusal)
        if is_recent and maximum == refusal.maximum and used + refusal.wanted > maximum:
            found[tenant, quota] = maximum
        else:
            del node.quota_refusals[tenant, quota]
    return found


def open_breakers(node: NodeParts) -> Findings:
    for row in [*node.raft.state.tables.breakers.open.values()]:
        yield Finding(
            "breaker_open",
            (row.name, row.value),
            partial(task_name_for_caller, row.name),
            {"value": f"={row.value}" if row.value else ""},
            since_ms=row.opened_ms,
            owner=prefix_for_tenant(row.subject.owner),
        )
