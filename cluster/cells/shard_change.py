"""Keeps keyed submissions from slipping between the check of a new shard map and its use.

`home` records the change, and the other cells copy that record with the directory. A cell that has
the record admits no unique key whose value would move (`cluster.services.jobs.moving_keys`). `home`
then surveys the cells, stores the map or gives up, and deletes the record. A cell copies the map
before it deletes its own record, so at no time do two cells admit the same key.
"""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from cluster.actors.node_parts import NodeParts
from cluster.machine.stored.shards.commands import SetShardChange
from cluster.machine.stored.shards.rows import ShardChange, ShardMap
from cluster.machine.stored.shards.tables import ShardChanges
from cluster.services.access.proposing import propose
from cluster.services.base.errors import ProblemError


class ShardChangeLock:
    """Lets this node run one change at a time."""

    def __init__(self, node: NodeParts) -> None:
        self._node = node
        self._is_held = False

    @asynccontextmanager
    async def holding_keys(self, new: ShardMap) -> AsyncIterator[ShardChange]:
        """Records the change for the duration of the block. Raises ProblemError."""
        if self._is_held:
            raise ProblemError(
                "conflict",
                "Another request is changing the shard map. Nothing was changed. Try again.",
            )
        self._is_held = True
        try:
            change = ShardChange(1 + secrets.randbits(52), new)
            await propose(self._node, SetShardChange(change))
            yield change
        finally:
            self._is_held = False
            await self.release()

    async def release(self) -> None:
        """Deletes a record for which no request works, such as that of a former leader."""
        raft = self._node.raft
        if raft.is_leader and not self._is_held and raft.state.tables[ShardChanges].current:
            await propose(self._node, SetShardChange(None))
