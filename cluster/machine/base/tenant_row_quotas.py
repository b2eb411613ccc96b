"""Per-tenant quotas in tables that have a size limit.

A table has a common limit, of which any tenant may use what is free. From feature level 12 on, each
tenant also has a guaranteed share, which it can use even when the table is full. A table therefore
holds at most its limit plus one share per tenant. Rows without a tenant have one share together.

A table that keeps only the latest rows, such as finished workflows, evicts from the owner that has
the most.

When a limit of the cluster is reached, each tenant can still use its guaranteed share:

* its own maximum of rules, webhooks, check-ins, templates, alerts and channels;
* 100 each of API keys, digests of revoked keys and secrets;
* 150 open incidents, although alerts with `*` open none beyond 100;
* 1,000 each of pauses, limits, lowered adaptive limits, breakers, locks and running workflows;
* 4 MiB each of templates and checkpoints.

Excess finished workflows, undo entries and departed pools are dropped from the tenant that has the
most.
"""

from collections.abc import Collection
from typing import Protocol

from cluster.machine.base.feature_levels import LEVEL_12


class Tenancy(Protocol):
    """The part of `State` that a table reads to give each tenant its share."""

    @property
    def level(self) -> int: ...
    def tenant_names(self) -> Collection[str]: ...


def prefix_owner(name: str) -> str:
    """Return the part of a name before its first dot, or "" if it has no dot. That is the tenant
    that owns the name, provided that such a tenant exists."""
    owner, dot, _ = name.partition(".")
    return owner if dot else ""


class TenantUsage:
    """The rows, or the bytes, that each owner has in one table. The table keeps it up to date.

    Invariant: `total` is the sum of `by_owner`, which has no zeros."""

    __slots__ = ("by_owner", "total")

    def __init__(self) -> None:
        self.total = 0
        self.by_owner: dict[str, int] = {}

    def add(self, owner: str, amount: int = 1) -> None:
        """Add to an owner's usage. A negative amount frees room."""
        self.total += amount
        if used := self.by_owner.get(owner, 0) + amount:
            self.by_owner[owner] = used
        else:
            self.by_owner.pop(owner, None)

    def has_room(
        self, tenancy: Tenancy, owner: str, amount: int, *, limit: int, share: int
    ) -> bool:
        """Return whether the owner may add this amount: it fits into the common limit, or into the
        owner's guaranteed share."""
        if self.total + amount <= limit:
            return True
        return tenancy.level >= LEVEL_12 and self.of_tenant(tenancy, owner) + amount <= share

    def largest(self) -> str:
        """Return the owner with the highest usage, from which a table evicts old rows."""
        return max(zip(self.by_owner.values(), self.by_owner, strict=True))[1]

    def of_tenant(self, tenancy: Tenancy, owner: str) -> int:
        """Return the usage that counts against this owner's share. A prefix that is not a tenant,
        such as `order` in `order.paid`, counts as no tenant; otherwise every invented prefix would
        get a share."""
        tenants = tenancy.tenant_names()
        if owner in tenants:
            return self.by_owner.get(owner, 0)
        return self.total - sum([self.by_owner.get(tenant, 0) for tenant in tenants])


def table_full_message(
    resource_name: str, limit: int, share: int, advice: str = "Delete one first."
) -> str:
    """Return the message for a request that `TenantUsage.has_room` refuses."""
    return (
        f"The cluster holds its limit of {limit:,} {resource_name}, and this tenant has used its "
        f"guaranteed share of {share:,}. Nothing was stored. {advice}"
    )
