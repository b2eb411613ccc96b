"""Pools: workers that are started and stopped as one, and those that have left.

Whoever scales a pool to zero must learn when it is needed again, although nobody offers its tasks
any more. So the last worker of each pool is remembered, also by members that came later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import Struct

from cluster.machine.base.levels import ISOLATION, RELAYS
from cluster.machine.base.registry import Rows
from cluster.machine.base.shares import prefix_owner
from cluster.machine.model import WorkerSpec
from cluster.plan import Ms

if TYPE_CHECKING:
    from cluster.machine.state import State

POOL = "pool"  # the label by which users tell their pools apart
PAST_MAX = 100  # the names are the users'; who has been away for longest is forgotten
PAST_SHARE = 5  # that each tenant keeps beyond that limit

PoolKey = tuple[str, tuple[str, ...], tuple[str, ...]]


def pool_of(spec: WorkerSpec) -> PoolKey:
    """Its label and its queues, which begin with the tenant. Without a label also its tasks: these
    may change with every release of the users' code. Scaling joins keys that have the same label
    (`LabelledPools`)."""
    name = spec.labels.get(POOL, "")
    return name, spec.queues, () if name else spec.tasks


class PastPool(Struct, array_like=True, frozen=True, gc=False):
    """What the last worker to leave has offered."""

    spec: WorkerSpec
    left_ms: Ms


class PastPools(Rows[PoolKey, PastPool]):
    """Who left last comes last. Others of the same pool may be there."""

    section = "past_pools"
    row = PastPool
    moments = ("left_ms",)

    def put(self, row: PastPool) -> None:
        key = pool_of(row.spec)
        self._rows.pop(key, None)
        self._rows[key] = row

    def make_room(self, state: State) -> None:
        """If there are too many pools, the tenant that has the most loses the one that left first.
        Each tenant keeps a few, however many tenants there are."""
        if len(self._rows) <= PAST_MAX:
            return
        if state.level < ISOLATION:
            del self._rows[next(iter(self._rows))]
            return
        tenants, of_tenant = state.tables.keys.tenants, dict[str, list[PoolKey]]()
        for key in self._rows:
            owner = prefix_owner(key[1][0]) if key[1] else ""
            of_tenant.setdefault(owner if owner in tenants else "", []).append(key)
        if len(most := max(of_tenant.values(), key=len)) > PAST_SHARE:
            del self._rows[most[0]]

    def forget_tenant(self, tenant: str) -> None:
        for key in [key for key in self._rows if key[1][0].startswith(f"{tenant}.")]:
            del self._rows[key]


def have_served(state: State, queue: str, name: str) -> bool:
    """Whether workers take such jobs, or the last ones of a pool that has left did."""
    return state.tables.workers.force.offers(queue, name) or any(
        name in spec.tasks and (queue in spec.queues or "*" in spec.queues)
        for spec in (row.spec for row in state.tables[PastPools].rows())
    )


def remember(state: State, spec: WorkerSpec) -> None:
    """A worker has left."""
    if state.level >= RELAYS:
        state.tables[PastPools].put(PastPool(spec, state.now_ms))
        state.tables[PastPools].make_room(state)
