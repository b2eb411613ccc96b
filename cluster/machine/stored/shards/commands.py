"""The commands for the shard map."""

from msgspec import Struct

from cluster.machine.stored.shards.rows import ShardChange, ShardMap


class StoreShardMap(Struct, array_like=True, frozen=True, gc=False, tag=440):
    """Store a map with a higher version. A copy also replaces a map of the same version."""

    row: ShardMap
    is_copy: bool = False


class SetShardChange(Struct, array_like=True, frozen=True, gc=False, tag=441):
    """Record the change that is in progress, or with None that it has ended."""

    row: ShardChange | None
