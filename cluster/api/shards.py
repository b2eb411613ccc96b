"""/v1/shards: the shard map, from which clients and outbox relays find a job's cell."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.cell_coverage import Cells
from cluster.api.endpoint_framework import ApiRequest, ReadQuery, Routes
from cluster.api.jobs.declared_task_defaults import tenant_and_queue
from cluster.api.jobs.shard_placement import Shards
from cluster.machine import cells
from cluster.machine.shards import ShardMaps
from cluster.machine.state import State
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from quorate.wire.shards import ShardCellView, ShardMapView, TaskPlacementView

routes = Routes("cells", cells=Cells.COPIED)


def map_view(state: State) -> ShardMapView:
    table = state.tables[ShardMaps]
    if (row := table.active) is None:
        return ShardMapView(version=table.version)
    directory = cells.cells(state)
    parents = {each.parent for each in directory.rows()}
    views = []
    for position, name in enumerate(row.cells):
        cell = directory.find(name) or cells.Cell(name, 0)
        buckets = row.buckets.count(position)
        views.append(ShardCellView(name, cell.number, cell.urls, buckets, name in parents))
    return ShardMapView(row.key, row.version, tuple(views), tuple(row.buckets))


@routes.add("GET", "/v1/shards", "Show the shard key and the cells of its values", need=READ_QUEUE)
async def get_shard_map(call: ApiRequest[None, ReadQuery]) -> ShardMapView:
    """Every cell answers from its own copy. A value's bucket is the first four bytes of the SHA-256
    of its UTF-8, big-endian, modulo 1,024."""
    if PRINCIPAL.get().tenant:
        return ShardMapView(covers_caller=False)
    return map_view(call.services.raft.state)


class PlacementQuery(ReadQuery, forbid_unknown_fields=True, frozen=True, kw_only=True):
    task: Annotated[
        str, Meta(max_length=LABEL_CHARACTERS_MAX, description="Default: an undeclared task.")
    ] = ""
    queue: Annotated[
        str, Meta(max_length=LABEL_CHARACTERS_MAX, description="Default: the task's queue.")
    ] = ""


@routes.add("GET", "/v1/shards/placement", "Show whether a task is sharded", need=READ_QUEUE)
async def get_task_placement(call: ApiRequest[None, PlacementQuery]) -> TaskPlacementView:
    shards = Shards.of(call.services)
    queue = call.query.queue
    if tenant_and_queue(call.services, queue)[0]:
        return TaskPlacementView(is_of_tenant=True)
    if shards is None or (queue and not PRINCIPAL.get().sees(queue)):
        return TaskPlacementView()
    found = shards.of_task(call.query.task, queue)
    return TaskPlacementView(found.placement, [[*path] for path in found.paths])
