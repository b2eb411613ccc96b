"""/v1/tenants: the quotas of tenants and their current usage."""

from __future__ import annotations

from msgspec import UNSET, UnsetType

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import TimeSlicer
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.quota_enforcement import (
    UNLIMITED,
    count_schedules,
    default_submissions_max,
    submissions_max,
)
from cluster.api.access.role_permissions import ADMIN, OPERATE_TENANT
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs.name_validation import validation_error
from cluster.api.jobs.write_route_helpers import propose
from cluster.api.pagination import collect_in_slices
from cluster.machine import views
from cluster.machine.access import views as access_views
from cluster.machine.access.role_types import TenantName
from cluster.machine.access.tenants import SetQuotas, Tenant
from cluster.machine.limits.table import LimitSubject, SetLimit
from quorate.wire import tenants as wire
from quorate.wire.base import Items

routes = Routes("access", {"name": TenantName}, cells=Cells.NAMED)


class Quotas(wire.Quotas, frozen=True, kw_only=True, forbid_unknown_fields=True):
    __doc__ = wire.Quotas.__doc__

    # The default depends on the tenant.
    submissions_per_minute: wire.Quota | UnsetType | None = UNSET  # type: ignore[assignment]


class TenantAnswer(wire.TenantView):
    __doc__ = wire.TenantView.__doc__

    quotas: Quotas


def _answer(
    services: Services, name: str, job_counts: tuple[int, int] | None = None
) -> TenantAnswer:
    """Builds a tenant's response. `job_counts` gives its pending and running jobs, if already
    counted."""
    state = services.raft.state
    if job_counts is None:
        job_counts = (
            access_views.tenant_pending_count(state, name),
            access_views.tenant_running_count(state, name),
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
    key = access_views.payload_keys(state).find(name)
    return TenantAnswer(
        name, quotas, *job_counts, count_schedules(services, name), key is not None and key.is_used
    )  # fmt: skip


@routes.add("GET", "/v1/tenants", "List the tenants", need=OPERATE_TENANT)
async def list_tenants(call: ApiRequest[None, Query]) -> Items[TenantAnswer]:
    services, state = call.services, call.services.raft.state
    caller_tenant = PRINCIPAL.get().tenant
    visible = [name for name in sorted(access_views.tenants(state)) if caller_tenant in ("", name)]
    job_counts = await TimeSlicer(services.clock).run(access_views.job_counts_by_tenant(state))
    answers = (_answer(services, name, job_counts.get(name, (0, 0))) for name in visible)
    return Items[TenantAnswer](await collect_in_slices(services, answers))


@routes.add(
    "GET",
    "/v1/tenants/{name}",
    "Show a tenant's quotas and current usage",
    need=OPERATE_TENANT,
)
async def get_tenant(call: ApiRequest[None, Query]) -> TenantAnswer:
    name, caller_tenant = call.path("name"), PRINCIPAL.get().tenant
    if caller_tenant not in ("", name):
        raise ProblemError(
            "forbidden",
            f"this API key belongs to the tenant {caller_tenant}, and cannot see the quotas of "
            "other tenants",
        )
    return _answer(call.services, name)


@routes.add(
    "PUT",
    "/v1/tenants/{name}",
    "Create a tenant or set its quotas; existing jobs and schedules are kept",
    need=ADMIN,
)
async def put_tenant(call: ApiRequest[Quotas, Query]) -> TenantAnswer:
    name, requested = call.path("name"), call.body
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
    await propose(call.services, SetQuotas(row))
    limit = views.limit(call.services.raft.state, LimitSubject("tenant", name))
    running, weight = requested.running or 0, requested.weight or 0
    if (running, weight) != (limit.concurrency, limit.weight):
        await propose(call.services, SetLimit("tenant", name, concurrency=running, weight=weight))
    return _answer(call.services, name)
