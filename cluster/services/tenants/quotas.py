"""Sets the quotas of tenants, and shows their current usage."""

from msgspec import UNSET, UnsetType

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.tenants.commands import SetQuotas
from cluster.machine.stored.tenants.rows import Tenant
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.quota_enforcement import (
    UNLIMITED,
    count_schedules,
    default_submissions_max,
    submissions_max,
)
from cluster.services.access.tenant_work import reject_loss_of_encryption
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import collect_in_slices
from quorate.wire import tenants as wire
from quorate.wire.base import Items


class Quotas(wire.Quotas, frozen=True, kw_only=True, forbid_unknown_fields=True):
    __doc__ = wire.Quotas.__doc__

    # The default depends on the tenant.
    submissions_per_minute: wire.Quota | UnsetType | None = UNSET  # type: ignore[assignment]


class TenantAnswer(wire.TenantView):
    __doc__ = wire.TenantView.__doc__

    quotas: Quotas


def _tenant_view(
    node: NodeParts, name: str, job_counts: tuple[int, int] | None = None
) -> TenantAnswer:
    """Builds a tenant's response. `job_counts` gives its pending and running jobs, if already
    counted."""
    state = node.raft.state
    if job_counts is None:
        job_counts = (
            tenants_views.tenant_pending_count(state, name),
            tenants_views.tenant_running_count(state, name),
        )
    row = views.tenant(state, name)
    submissions_limit, tenant_limit = (
        submissions_max(row),
        views.limit(state, LimitSubject("tenant", name)),
    )
    quotas = Quotas(
        jobs=row.jobs_max or None,
        running=tenant_limit.concurrency or None,
        schedules=row.schedules_max or None,
        submissions_per_minute=None if submissions_limit == UNLIMITED else submissions_limit,
        bytes_per_minute=row.bytes_max or None,
        weight=tenant_limit.weight or None,
    )
    key = tenants_views.payload_keys(state).find(name)
    pending, running = job_counts
    return TenantAnswer(
        name=name,
        quotas=quotas,
        pending=pending,
        running=running,
        scheduled=count_schedules(node, name),
        encrypted=key is not None and key.is_used,
    )


async def list_tenants(node: NodeParts) -> Items[TenantAnswer]:
    state = node.raft.state
    caller_tenant = PRINCIPAL.get().tenant
    visible = [name for name in sorted(directory.tenants(state)) if caller_tenant in ("", name)]
    job_counts = await TimeSlicer(node.clock).run(tenants_views.job_counts_by_tenant(state))
    answers = (_tenant_view(node, name, job_counts.get(name, (0, 0))) for name in visible)
    return Items[TenantAnswer](await collect_in_slices(node, answers))


def get_tenant(node: NodeParts, name: str) -> TenantAnswer:
    caller_tenant = PRINCIPAL.get().tenant
    if caller_tenant not in ("", name):
        raise ProblemError(
            "forbidden",
            f"this API key belongs to the tenant {caller_tenant}, and cannot see the quotas of "
            "other tenants",
        )
    return _tenant_view(node, name)


async def put_tenant(node: NodeParts, name: str, requested: Quotas) -> TenantAnswer:
    for field in ("jobs", "running", "schedules") if name == NO_TENANT else ():
        if getattr(requested, field) is not None:
            text = (
                f"{name} stands for everything without a tenant and cannot have this quota: "
                "set limits on its queues, or a quota on submissions"
            )
            raise validation_error(f"/{field}", text)
    default = default_submissions_max(name)
    stated = requested.submissions_per_minute
    submissions = default if stated is UNSET else stated or UNLIMITED
    row = Tenant(
        name,
        requested.jobs or 0,
        requested.schedules or 0,
        0 if submissions == default else submissions,
        requested.bytes_per_minute or 0,
    )
    await reject_loss_of_encryption(node, name)
    await propose(node, SetQuotas(row))
    limit = views.limit(node.raft.state, LimitSubject("tenant", name))
    running, weight = requested.running or 0, requested.weight or 0
    if (running, weight) != (limit.concurrency, limit.weight):
        await propose(node, SetLimit("tenant", name, concurrency=running, weight=weight))
    return _tenant_view(node, name)
