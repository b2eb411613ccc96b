"""Stores the shard map, and the progress of a change to it."""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.shards.commands import SetShardChange, StoreShardMap
from cluster.machine.stored.shards.rows import ShardMap
from cluster.machine.stored.shards.tables import ShardChanges, ShardMaps


def shard_map(state: State) -> ShardMap | None:
    return state.tables[ShardMaps].active


@reduces(StoreShardMap)
def store_shard_map(state: State, command: StoreShardMap, effects: Effects) -> Result:
    table = state.tables[ShardMaps]
    row = command.row
    if not row.is_valid:
        return Rejected.CONFLICT
    if row.version < table.version or (row.version == table.version and not command.is_copy):
        return Rejected.STALE_VERSION
    table.load((row,))
    state.tables.keys.mark_changed()  # The directory and the cached plans of jobs follow this mark.
    effects.cells_changed = True
    return DONE


@reduces(SetShardChange)
def set_shard_change(state: State, command: SetShardChange, effects: Effects) -> Result:
    row = command.row
    if row is not None and not (row.map.cells and row.map.is_valid):
        return Rejected.CONFLICT
    state.tables[ShardChanges].current = row
    state.tables.keys.mark_changed()  # The directory follows this mark.
    effects.cells_changed = True
    return DONE
