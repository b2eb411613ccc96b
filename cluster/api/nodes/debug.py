"""GET /v1/debug: diagnostics for a misbehaving node, in one response of limited size."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import OPERATE
from cluster.services.base.parameters import Query
from cluster.services.nodes import debug as service
from quorate.wire.health import DebugAnswer

routes = Routes("health", cells=Cells.NODE)


@routes.add(
    "GET",
    "/v1/debug",
    "Show this node's diagnostics: status, asyncio tasks, threads, files and recent log lines",
    need=OPERATE,
    local=True,
)
async def get_debug(call: ApiRequest[None, Query]) -> DebugAnswer:
    return await service.get_debug(call.node)
