"""Shows the shard map, and where the jobs of a task live."""

from typing import Annotated

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.cells import directory as cells
from cluster.machine.state import State
from cluster.machine.stored.cells.rows import Cell
from cluster.machine.stored.shards.tables import ShardMaps
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base.parameters import ReadQuery
from cluster.services.jobs.declared_task_defaults import tenant_and_queue
from cluster.services.jobs.shard_placement import Shards
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from quorate.wire.shards import ShardCellView, ShardMapView, TaskPlacementView


def get_shard_map(node: NodeParts) -> ShardMapView:
    if PRINCIPAL.get().tenant:
        return ShardMapView(covers_caller=False)
    return map_view(node.raft.state)


def map_view(state: State) -> ShardMapView:
    table = state.tables[ShardMaps]
    if (row := table.active) is None:
        return ShardMapView(version=table.version)
    directory = cells.cells(state)
    parents = {each.parent for each in directory.rows()}
    views = []
    for position, name in enumerate(row.cells):
        cell = directory.find(name) or Cell(name, 0)
        buckets = row.buckets.count(position)
        views.append(ShardCellView(name, cell.number, cell.urls, buckets, name in parents))
    return ShardMapView(row.key, row.version, tuple(views), tuple(row.buckets))


class PlacementQuery(ReadQuery, forbid_unknown_fields=True, frozen=True, kw_only=True):
    task: Annotated[
        str, Meta(max_length=LABEL_CHARACTERS_MAX, description="Default: an undeclared task.")
    ] = ""
    queue: Annotated[
        str, Meta(max_length=LABEL_CHARACTERS_MAX, description="Default: the task's queue.")
    ] = ""


def get_task_placement(node: NodeParts, query: PlacementQuery) -> TaskPlacementView:
    shards = Shards.of(node)
    queue = query.queue
    if tenant_and_queue(node, queue)[0]:
        return TaskPlacementView(is_of_tenant=True)
    if shards is None or (queue and not PRINCIPAL.get().sees(queue)):
        return TaskPlacementView()
    found = shards.of_task(query.task, queue)
    return TaskPlacementView(found.placement, [[*path] for path in found.paths])
