"""/v1/shards: the shard map, from which clients and outbox relays find a job's cell."""

from cluster.api.http.cell_coverage import Cells
from cluster.api.http.endpoint_framework import ApiRequest, Routes
from cluster.services import shards as service
from cluster.services.access.role_permissions import READ_QUEUE
from cluster.services.base.parameters import ReadQuery
from cluster.services.shards import PlacementQuery
from quorate.wire.shards import ShardMapView, TaskPlacementView

routes = Routes("cells", cells=Cells.COPIED)


@routes.add("GET", "/v1/shards", "Show the shard key and the cells of its values", need=READ_QUEUE)
async def get_shard_map(call: ApiRequest[None, ReadQuery]) -> ShardMapView:
    """Every cell answers from its own copy. A value's bucket is the first four bytes of the SHA-256
    of its UTF-8, big-endian, modulo 1,024."""
    return service.get_shard_map(call.node)


@routes.add("GET", "/v1/shards/placement", "Show whether a task is sharded", need=READ_QUEUE)
async def get_task_placement(call: ApiRequest[None, PlacementQuery]) -> TaskPlacementView:
    return service.get_task_placement(call.node, call.query)
