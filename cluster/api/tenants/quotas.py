"""/v1/tenants: the quotas of tenants and their current usage."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import ADMIN, OPERATE_TENANT
from cluster.services.base.parameters import Query
from cluster.services.tenants import quotas as service
from cluster.services.tenants.quotas import Quotas, TenantAnswer
from quorate.wire.api_keys import TenantName
from quorate.wire.base import Items

routes = Routes("access", {"name": TenantName}, cells=Cells.NAMED)


@routes.add("GET", "/v1/tenants", "List the tenants", need=OPERATE_TENANT)
async def list_tenants(call: ApiRequest[None, Query]) -> Items[TenantAnswer]:
    return await service.list_tenants(call.node)


@routes.add(
    "GET",
    "/v1/tenants/{name}",
    "Show a tenant's quotas and current usage",
    need=OPERATE_TENANT,
)
async def get_tenant(call: ApiRequest[None, Query]) -> TenantAnswer:
    return service.get_tenant(call.node, call.path("name"))


@routes.add(
    "PUT",
    "/v1/tenants/{name}",
    "Create a tenant or set its quotas; existing jobs and schedules are kept",
    need=ADMIN,
    problems=("conflict",),
)
async def put_tenant(call: ApiRequest[Quotas, Query]) -> TenantAnswer:
    return await service.put_tenant(call.node, call.path("name"), call.body)
