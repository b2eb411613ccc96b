"""Declares the tables and commands of the shard map."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.shards.commands import SetShardChange, StoreShardMap
from cluster.machine.stored.shards.tables import ShardChanges, ShardMaps

SHARD_MAP_TYPE = ResourceType(
    name="shard map",
    level=LEVEL_17,
    counts_as="definitions",
    tables=(ShardMaps, ShardChanges),
    commands=(SetShardChange,),
    later={LEVEL_18: (ShardChanges, SetShardChange)},
    audited={StoreShardMap: "change"},
    refusals={
        Rejected.STALE_VERSION: (
            "conflict",
            "Another request has changed the shard map meanwhile. Nothing was changed. Try again.",
        ),
    },
)
