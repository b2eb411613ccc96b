"""Treats workers that run different releases of the same application as one pool, during and after
a rollout. Workers with a `pool` label are grouped by that label, whatever queues they serve. Other
workers are grouped by their queues and tasks.

The replicated state remembers departed workers by label and queues. This module joins those entries
when they are read, so the stored data is the same at every feature level.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from cluster.machine.state import State
from cluster.machine.workers.remembered_pools import PastPool, PoolKey, pool_of
from quorate.wire.workers import BUILT_IN_TASKS

# Workers that left within this time of a pool's last worker were stopped together with it.
TOGETHER_MS = 60_000

Owner = tuple[str, frozenset[str]]  # the label, and the tenants whose queues are served


class SameCode:
    """Joins unlabelled pools that serve the same queues and share a task, other than the built-in
    tasks that every worker offers.

    It is a union-find over integers, because hashing a key with thousands of tasks is slow.
    """

    def __init__(self) -> None:
        self._keys: list[PoolKey] = []
        self._numbers: dict[PoolKey, int] = {}
        self._into: list[int] = []
        self._of_task = defaultdict[tuple[str, ...], dict[str, int]](dict)  # by queues

    def add(self, key: PoolKey) -> None:
        if key in self._numbers:
            return
        number = self._numbers[key] = len(self._keys)
        self._keys.append(key)
        self._into.append(number)
        label, queues, tasks = key
        if label:
            return
        first_with = self._of_task[queues]
        for task in [name for name in tasks if name not in BUILT_IN_TASKS] or [""]:
            one, other = map(self._stands_for, (number, first_with.setdefault(task, number)))
            self._into[max(one, other)] = min(one, other)

    def pool(self, key: PoolKey) -> PoolKey:
        """Returns the representative key of the joined pool."""
        return self._keys[self._stands_for(self._numbers[key])]

    def _stands_for(self, number: int) -> int:
        while (into := self._into[number]) != number:
            number = into
        return number


class LabelledPools:
    """Finds the pool of each labelled worker. Tenants that use the same label have separate pools.

    Add the registered workers first, then the departed ones. The queues of a pool are those of its
    registered workers, or those of its last workers if none is registered."""

    def __init__(self, state: State) -> None:
        self._tenants = state.tables.keys.tenants
        self._owners: dict[PoolKey, Owner] = {}
        self._queues: dict[Owner, dict[str, None]] = {}
        self._pools: dict[Owner, PoolKey] = {}

    def add(self, key: PoolKey) -> None:
        """Counts the queues of a worker as queues of its pool."""
        if key[0] and key not in self._owners:
            owner = self._owners[key] = self.owner(key)
            self._queues.setdefault(owner, {}).update(dict.fromkeys(key[1]))

    def add_departed(self, rows: Iterable[PastPool]) -> list[PastPool]:
        """Returns the rows that still describe their pool. A newer release has replaced the others,
        so a queue that only they served must not start workers of the pool."""
        owned = [(self.owner(pool_of(row.spec)), row) for row in rows]
        last_ms = {owner: row.left_ms for owner, row in owned}  # rows are in order of departure
        current = [
            row
            for owner, row in owned
            if not owner[0]
            or (owner not in self._queues and row.left_ms >= last_ms[owner] - TOGETHER_MS)
            or (owner in self._queues and self._queues[owner].keys() >= {*row.spec.queues})
        ]
        for row in current:
            self.add(pool_of(row.spec))
        return current

    def pool(self, key: PoolKey) -> PoolKey:
        """Returns the key of the whole pool, for a key that was added. A key without a label is
        returned as it is."""
        if not key[0]:
            return key
        owner = self._owners[key]
        if owner not in self._pools:
            self._pools[owner] = key[0], tuple(self._queues[owner]), ()
        return self._pools[owner]

    def owner(self, key: PoolKey) -> Owner:
        """Returns the pool's label and tenants, which are equal for all workers of one labelled
        pool."""
        parts = (queue.partition(".") for queue in key[1])
        return key[0], frozenset(name for name, dot, _ in parts if dot and name in self._tenants)
