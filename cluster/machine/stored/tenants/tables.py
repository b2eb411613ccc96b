"""The tables of tenants: their records, their quotas and their data keys.

A tenant has a row here only if it has a quota. `tenant_records` says which tenants exist.
"""

from collections.abc import Collection

from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.tenants.rows import (
    TENANTS_MAX,
    VERSION_MAX,
    PayloadKey,
    Tenant,
    TenantRecord,
)

NO_TENANT = "default"  # Stands for everything without a tenant, and has no record.
TENANTS_MAX_BEFORE_ISOLATION = 1_000
RECORDS_MAX = 50_000  # Among cells, the record of a deleted tenant stays, to carry its version.
TOO_MANY_TENANTS = (
    f"A cluster holds at most {TENANTS_MAX:,} tenants ({TENANTS_MAX_BEFORE_ISOLATION:,} below "
    f"feature level {LEVEL_12}), and cells remember {RECORDS_MAX:,} names. Nothing was stored. "
    "Delete a tenant first, or reuse the name of a deleted tenant."
)


class TenantRecords(KeyedTable[str, TenantRecord]):
    """The table of records. A correction of time leaves it alone, because all cells compare it."""

    section = "tenant_records"
    row = TenantRecord

    def __init__(self) -> None:
        super().__init__()
        self._live: set[str] = set()

    def find(self, name: str) -> TenantRecord | None:
        return self._rows.get(name)

    def put(self, row: TenantRecord) -> None:
        self._rows[row.name] = row
        (self._live.discard if row.is_deleted else self._live.add)(row.name)

    def drop(self, name: str) -> None:
        del self._rows[name]
        self._live.discard(name)

    def names_with(self, others: Collection[str]) -> set[str]:
        return self._live.union(others)

    def has_room_for(self, name: str) -> bool:
        if name in self._live:
            return True
        return len(self._live) < TENANTS_MAX and (name in self._rows or len(self) < RECORDS_MAX)


def next_version(old: TenantRecord | None, at_least: int = 0) -> int:
    return min(max(1 if old is None else old.version + 1, at_least), VERSION_MAX)


class Tenants(KeyedTable[str, Tenant]):
    """The table of quotas."""

    section = "tenants"
    row = Tenant

    def __contains__(self, name: str) -> bool:
        return name in self._rows

    def find(self, name: str) -> Tenant:
        return self._rows.get(name) or Tenant(name)

    def put(self, row: Tenant) -> None:
        if row.is_default:
            self._rows.pop(row.name, None)
        else:
            self._rows[row.name] = row

    def drop(self, name: str) -> None:
        self._rows.pop(name, None)

    def check(self) -> None:
        assert not any(row.is_default for row in self._rows.values()), "a tenant row has no quota"


class PayloadKeys(KeyedTable[str, PayloadKey]):
    """The table of data keys, by tenant."""

    section = "payload_keys"
    row = PayloadKey
    timestamp_fields = ("made_ms",)

    def find(self, tenant: str) -> PayloadKey | None:
        return self._rows.get(tenant)

    def put(self, row: PayloadKey) -> None:
        self._rows[row.tenant] = row

    def forget(self, tenant: str) -> None:
        """Delete a tenant's key. An empty row stays, so that a reader of the remaining encrypted
        data learns why it cannot be decrypted."""
        if tenant in self._rows:
            self.put(PayloadKey(tenant, b"", is_used=False))

    def check(self) -> None:
        assert all(row.box or not row.is_used for row in self._rows.values()), "a used key is empty"
