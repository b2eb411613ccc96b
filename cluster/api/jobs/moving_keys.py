"""Holds back the unique keys whose values a change of the shard map is moving.

Call these checks in the same turn of the event loop as the proposal. A request may have found its
cell before the change began, and the change sees only the jobs that were proposed by then.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.actors.services_for_api import Services
from cluster.api.errors import ProblemError
from cluster.api.jobs.shard_placement import Shards
from cluster.machine.commands import JobGroup
from cluster.machine.shards import ShardChanges
from quorate.wire.parsing.encoded_attributes import given_key, is_cache_key
from quorate.wire.shard_rules import SHARDED
from quorate.wire.shards import value_in_unique_key


def require_staying_keys(services: Services, groups: Iterable[JobGroup]) -> None:
    """Raises ProblemError if a stored unique key of these jobs is moving, or has just moved."""
    if (shards := _present_or_next(services)) is None:
        return
    for group in groups:
        task, queue = group.spec.name, group.spec.queue
        if group.unique_keys and shards.placement_of(task, queue) == SHARDED:
            for stored in filter(None, group.unique_keys):
                if not is_cache_key(stored):
                    _require_staying(services, shards, given_key(queue, stored))


def require_staying_key(services: Services, task: str, queue: str, unique_key: str) -> None:
    """Does the same for the address of a message, whose job may be in the new cell already."""
    shards = _present_or_next(services)
    if shards is not None and shards.placement_of(task, queue) == SHARDED:
        _require_staying(services, shards, unique_key)


def _present_or_next(services: Services) -> Shards | None:
    change = services.raft.state.tables[ShardChanges].current
    return Shards.of(services) or (None if change is None else Shards.of(services, change.map))


def _require_staying(services: Services, shards: Shards, unique_key: str) -> None:
    change = services.raft.state.tables[ShardChanges].current
    value = value_in_unique_key(unique_key)
    maps = (shards.map,) if change is None else (shards.map, change.map)
    if any(each.cell_of(value) != shards.own_cell for each in maps):
        raise ProblemError(
            "not_ready",
            f"A change of the shard map is moving this unique key's {shards.key} to another cell. "
            "Nothing was applied. Try again. If this lasts, check that the cell "
            f"{shards.own_cell} reaches the cell home.",
        )
