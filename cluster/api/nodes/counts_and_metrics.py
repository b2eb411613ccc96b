"""/v1/stats and /metrics: the cluster's counts and this node's Prometheus metrics."""

from aiohttp import web
lazy from prometheus_client.exposition import CONTENT_TYPE_LATEST

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services.access.role_permissions import READ
from cluster.services.base.parameters import Query
from cluster.services.nodes import counts_and_metrics as service
from quorate.wire.stats import StatsAnswer

routes = Routes("stats")


@routes.add("GET", "/v1/stats", "Count jobs, queues and workers", need=READ, answer=StatsAnswer)
async def get_stats(call: ApiRequest[None, Query]) -> bytes:
    return await service.encode_stats(call.node)


@routes.add(
    "GET",
    "/metrics",
    "Get this node's Prometheus metrics",
    cells=Cells.NODE,
    need=READ,
    response_media_type="text/plain",
    local=True,
)
async def get_metrics(call: ApiRequest[None, Query]) -> web.Response:
    text = await service.render_metrics(call.node)
    return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE_LATEST})
