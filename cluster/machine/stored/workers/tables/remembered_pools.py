"""Remembers worker pools (workers that are scaled together) after their workers have left.

An autoscaler that scaled a pool to zero must know which jobs need it, although no worker offers
their tasks. The state therefore keeps the registration of each pool's last worker.
"""

from collections.abc import Callable

from msgspec import Struct

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, prefix_owner
from cluster.machine.stored.workers.rows import WorkerSpec

POOL_LABEL = "pool"  # the worker label that names its pool
PAST_MAX = 100  # users choose the names, so the longest absent pool is evicted
PAST_SHARE = 5  # pools that each tenant keeps beyond that limit

PoolKey = tuple[str, tuple[str, ...], tuple[str, ...]]


def pool_of(spec: WorkerSpec) -> PoolKey:
    """Return the key of a worker's pool: its pool label and its tenant-prefixed queues. Tasks may
    change with each release, so they are included only without a label. Scaling merges keys with
    the same label (`LabelledPools`)."""
    name = spec.labels.get(POOL_LABEL, "")
    return name, spec.queues, () if name else spec.tasks


class PastPool(Struct, array_like=True, frozen=True, gc=False):
    """The registration of the worker that most recently left a pool."""

    spec: WorkerSpec
    left_ms: Ms


class PastPools(KeyedTable[PoolKey, PastPool]):
    """The pools from which a worker has left, most recent last. A pool may still have other
    workers."""

    section = "past_pools"
    row = PastPool
    timestamp_fields = ("left_ms",)

    def put(self, row: PastPool) -> None:
        key = pool_of(row.spec)
        self._rows.pop(key, None)
        self._rows[key] = row

    def make_room(self, tenancy: Tenancy) -> None:
        """Evict a pool if there are too many: the tenant that has the most loses the pool that left
        first. Each tenant keeps a few, however many tenants there are."""
        if len(self._rows) <= PAST_MAX:
            return
        if tenancy.level < LEVEL_12:
            del self._rows[next(iter(self._rows))]
            return
        tenants, pools_by_tenant = tenancy.tenant_names(), dict[str, list[PoolKey]]()
        for key in self._rows:
            owner = prefix_owner(key[1][0]) if key[1] else ""
            pools_by_tenant.setdefault(owner if owner in tenants else "", []).append(key)
        if len(largest_group := max(pools_by_tenant.values(), key=len)) > PAST_SHARE:
            del self._rows[largest_group[0]]

    def forget_where(self, is_gone: Callable[[str], bool]) -> None:
        """Forget the pools for whose first queue `is_gone` is true."""
        for key in [key for key in self._rows if key[1] and is_gone(key[1][0])]:
            del self._rows[key]

    def forget_tenant(self, tenant: str) -> None:
        for key in [key for key in self._rows if key[1] and key[1][0].startswith(f"{tenant}.")]:
            del self._rows[key]
