"""Holds back the unique keys whose values a change of the shard map is moving.

Call these checks in the same turn of the event loop as the proposal. A request may have found its
cell before the change began, and the change sees only the jobs that were proposed by then.
"""

from collections.abc import Iterable

from cluster.actors.node_parts import NodeParts
from cluster.machine.commands import JobGroup
from cluster.machine.stored.shards.tables import ShardChanges
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.shard_placement import Shards
from quorate.wire.parsing.encoded_attributes import given_key, is_cache_key
from quorate.wire.shard_rules import SHARDED
from quorate.wire.shards import value_in_unique_key


def require_staying_keys(node: NodeParts, groups: Iterable[JobGroup]) -> None:
    """Raises ProblemError if a stored unique key of these jobs is moving, or has just moved."""
    if (shards := _present_or_next(node)) is None:
        return
    for group in groups:
        task, queue = group.spec.name, group.spec.queue
        if group.unique_keys and shards.placement_of(task, queue) == SHARDED:
            for stored in filter(None, group.unique_keys):
                if not is_cache_key(stored):
                    _require_staying(node, shards, given_key(queue, stored))


def require_staying_key(node: NodeParts, task: str, queue: str, unique_key: str) -> None:
    """Does the same for the address of a message, whose job may be in the new cell already."""
    shards = _present_or_next(node)
    if shards is not None and shards.placement_of(task, queue) == SHARDED:
        _require_staying(node, shards, unique_key)


def _present_or_next(node: NodeParts) -> Shards | None:
    change = node.raft.state.tables[ShardChanges].current
    return Shards.of(node) or (None if change is None else Shards.of(node, change.map))


def _require_staying(node: NodeParts, shards: Shards, unique_key: str) -> None:
    change = node.raft.state.tables[ShardChanges].current
    value = value_in_unique_key(unique_key)
    maps = (shards.map,) if change is None else (shards.map, change.map)
    if any(each.cell_of(value) != shards.own_cell for each in maps):
        raise ProblemError(
            "not_ready",
            f"A change of the shard map is moving this unique key's {shards.key} to another cell. "
            "Nothing was applied. Try again. If this lasts, check that the cell "
            f"{shards.own_cell} reaches the cell home.",
        )
