"""/v1/tenants: the quotas of tenants and their current usage."""

from __future__ import annotations

from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.services_for_api import Services
from cluster.actors.time_slicing import Slices
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.quota_enforcement import UNLIMITED, count_schedules, submissions_max
from cluster.api.access.role_permissions import ADMIN, OPERATE_TENANT
from cluster.api.endpoint_framework import Call, Query, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs.name_validation import validation_error
from cluster.api.jobs.write_route_helpers import propose
from cluster.api.pagination import in_slices
from cluster.machine import views
from cluster.machine.access import views as access_views
from cluster.machine.access.role_types import TenantName
from cluster.machine.access.tenants import SetQuotas, Tenant
from cluster.machine.limits.table import SetLimit, Subject
from quorate.wire import tenants as wire
from quorate.wire.base import Items

routes = Routes("access", {"name": TenantName})


class Quotas(wire.Quotas, frozen=True, forbid_unknown_fields=True):
    __doc__ = wire.Quotas.__doc__


class TenantAnswer(wire.TenantView):
    __doc__ = wire.TenantView.__doc__

    quotas: Quotas


def _answer(
    services: Services, name: str, in_queues: tuple[int, int] | None = None
) -> TenantAnswer:
    """Builds a tenant's response. `in_queues` gives its pending and running jobs, if already
    counted."""
    state = services.raft.state
    if in_queues is None:
        in_queues = access_views.pending(state, name), access_views.running(state, name)
    row = views.tenant(state, name)
    most, shared = submissions_max(row), views.limit(state, Subject("tenant", name))
    quotas = Quotas(
        jobs=row.jobs_max or None,
        running=shared.concurrency or None,
        schedules=row.schedules_max or None,
        submissions_per_minute=None if most == UNLIMITED else most,
        bytes_per_minute=row.bytes_max or None,
        weight=shared.weight or None,
    )
    key = access_views.payload_keys(state).find(name)
    return TenantAnswer(
        name, quotas, *in_queues, count_schedules(services, name), key is not None and key.is_used
    )  # fmt: skip


@routes.add("GET", "/v1/tenants", "List the tenants that have keys or quotas", need=OPERATE_TENANT)
async def list_tenants(call: Call[None, Query]) -> Items[TenantAnswer]:
    services, state = call.services, call.services.raft.state
    own = PRINCIPAL.get().tenant
    seen = [name for name in sorted(access_views.tenants(state)) if own in ("", name)]
    used = await Slices(services.clock).run(access_views.in_queues(state))
    answers = (_answer(services, name, used.get(name, (0, 0))) for name in seen)
    return Items[TenantAnswer](await in_slices(services, answers))


@routes.add(
    "GET",
    "/v1/tenants/{name}",
    "Show a tenant's quotas and current usage",
    need=OPERATE_TENANT,
)
async def get_tenant(call: Call[None, Query]) -> TenantAnswer:
    name, own = call.path("name"), PRINCIPAL.get().tenant
    if own not in ("", name):
        raise ProblemError(
            "forbidden",
            f"this API key belongs to the tenant {own}, and cannot see the quotas of other tenants",
        )
    return _answer(call.services, name)


@routes.add(
    "PUT",
    "/v1/tenants/{name}",
    "Set a tenant's quotas; existing jobs and schedules are kept",
    need=ADMIN,
)
async def put_tenant(call: Call[Quotas, Query]) -> TenantAnswer:
    name, asked = call.path("name"), call.body
    for field in ("jobs", "running", "schedules") if name == NO_TENANT else ():
        if getattr(asked, field) is not None:
            text = (
                f"{name} stands for everything without a tenant and cannot have this quota: "
                "set limits on its queues, or a quota on submissions"
            )
            raise validation_error(f"/{field}", text)
    submissions = asked.submissions_per_minute or UNLIMITED
    row = Tenant(
        name,
        asked.jobs or 0,
        asked.schedules or 0,
        0 if submissions == wire.SUBMISSIONS_MAX else submissions,
        asked.bytes_per_minute or 0,
    )
    await propose(call.services, SetQuotas(row))
    limit = views.limit(call.services.raft.state, Subject("tenant", name))
    running, weight = asked.running or 0, asked.weight or 0
    if (running, weight) != (limit.concurrency, limit.weight):
        await propose(call.services, SetLimit("tenant", name, concurrency=running, weight=weight))
    return _answer(call.services, name)
