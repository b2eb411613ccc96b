"""/v1/cluster/overload: shows the leader's load-shedding stage, and lets an operator override
it."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ, RequiredPermission
from cluster.services.base.parameters import ClusterQuery, Query
from cluster.services.nodes import load_shedding as service
from quorate.wire.load_shedding import OverloadRequest, OverloadView

routes = Routes("cluster", cells=Cells.NODE)


@routes.add(
    "GET",
    "/v1/cluster/overload",
    "Show the leader's load-shedding stage",
    need=READ,
)
async def get_overload(call: ApiRequest[None, ClusterQuery]) -> OverloadView:
    return service.overload_view(call.node)


@routes.add(
    "POST",
    "/v1/cluster/overload",
    "Force a load-shedding stage, or let the leader choose it again",
    need=RequiredPermission(("operate",), audit_action="decide on overload"),
)
async def set_overload(call: ApiRequest[OverloadRequest, Query]) -> OverloadView:
    return await service.set_overload(call.node, call.body, call.proof)
