"""The record of each tenant, and the one definition of which tenants exist.

From feature level 14 on, a tenant gets its record with its first API key, quota, data key or
placement, and keeps it until it is deleted. Every cell has the records of all tenants.

The tables of quotas, limits and data keys are what a cell enforces. A record has a copy of the
tenant's rows in them, from which a restored cell gets back what its backup lacks (see
`tenant_copies`). Wherever two records of a tenant meet, the greater one wins.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.access.role_types import TenantName
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14
from cluster.machine.base.reducer_registry import KeyedTable
from cluster.machine.base.schedule_timing_types import Count, Ms

if TYPE_CHECKING:
    from cluster.machine.state import State

NO_TENANT = "default"  # Stands for everything without a tenant, and has no record.
TENANTS_MAX = 10_000
TENANTS_MAX_BEFORE_ISOLATION = 1_000
RECORDS_MAX = 50_000  # Among cells, the record of a deleted tenant stays, to carry its version.
TOO_MANY_TENANTS = (
    f"A cluster holds at most {TENANTS_MAX:,} tenants ({TENANTS_MAX_BEFORE_ISOLATION:,} below "
    f"feature level {LEVEL_12}), and cells remember {RECORDS_MAX:,} names. Nothing was stored. "
    "Delete a tenant first, or reuse the name of a deleted tenant."
)
BOX_BYTES_MAX = 1_000
VERSION_MAX = 1 << 53
UPGRADED_VERSION = 2  # Above a record without settings, and below every later change.

Box = Annotated[bytes, Meta(max_length=BOX_BYTES_MAX)]


class TenantRecord(Struct, array_like=True, frozen=True, gc=False, order=True):
    """A tenant with its settings. `box` is its wrapped data key, and 0 means no quota.

    A change of settings takes the time as its version, because a restore loses counters. A record
    that only says that the tenant exists takes the lowest version that it can, so that it never
    overrides settings that are on their way from the tenant's cell.
    """

    name: TenantName
    version: Annotated[int, Meta(ge=0, le=VERSION_MAX)] = 1
    is_deleted: bool = False
    is_encrypted: bool = False
    box: Box = b""
    box_made_ms: Ms = 0
    jobs_max: Count = 0
    schedules_max: Count = 0
    submissions_max: Count = 0
    bytes_max: Count = 0
    running_max: Count = 0
    weight: Count = 0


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


def tenants_max(state: State) -> int:
    return TENANTS_MAX if state.level >= LEVEL_12 else TENANTS_MAX_BEFORE_ISOLATION


def has_settings(state: State, name: str) -> bool:
    """Return whether this cell has a quota or a usable data key under this name."""
    tables = state.tables
    key = tables.payload_keys.find(name)
    if key is not None and key.box:  # A deleted tenant leaves a row without a key.
        return True
    return name in tables.tenants or name in tables.limits.tenants


def names_with_settings(state: State) -> set[str]:
    """Return the names that have a quota or a usable data key in this cell."""
    tables = state.tables
    return {
        *(row.name for row in tables.tenants.rows()),
        *(row.tenant for row in tables.payload_keys.rows() if row.box),
        *tables.limits.tenants,
    }


def _gets_record(state: State, name: str) -> bool:
    return state.level >= LEVEL_14 and name not in ("", NO_TENANT)


def has_room_for_tenant(state: State, name: str) -> bool:
    return not _gets_record(state, name) or state.tables.tenant_records.has_room_for(name)


def store_record(state: State, record: TenantRecord) -> None:
    state.tables.tenant_records.put(record)
    state.tables.keys.mark_changed()


def create_tenant(state: State, name: str) -> None:
    """Give a tenant its record, unless it has one."""
    old = state.tables.tenant_records.find(name)
    if _gets_record(state, name) and (old is None or old.is_deleted):
        store_record(state, TenantRecord(name, next_version(old)))


def record_settings(state: State, name: str) -> None:
    """Copy a tenant's settings into its record. Call it after each change of them."""
    if _gets_record(state, name):
        version = next_version(state.tables.tenant_records.find(name), state.now_ms)
        store_record(state, _with_settings(state, name, version))


def delete_record(state: State, name: str, *, has_cells: bool) -> None:
    records = state.tables.tenant_records
    old = records.find(name)
    if old is None or old.is_deleted:
        return
    store_record(state, TenantRecord(name, next_version(old, state.now_ms), is_deleted=True))
    if not has_cells:
        records.drop(name)


def create_records_of_existing_tenants(state: State, placed: Collection[str]) -> None:
    """Migrate the state to level 14. `placed` are the tenants that live in cells other than
    `home`."""
    for name in sorted({*state.tables.keys.tenants, *placed}):
        create_tenant(state, name)
    for name in sorted(names_with_settings(state) - {NO_TENANT}):
        store_record(state, _with_settings(state, name, UPGRADED_VERSION))


def next_version(old: TenantRecord | None, at_least: int = 0) -> int:
    return min(max(1 if old is None else old.version + 1, at_least), VERSION_MAX)


def _with_settings(state: State, name: str, version: int) -> TenantRecord:
    tables = state.tables
    quotas = tables.tenants.find(name)
    record = TenantRecord(
        name,
        version,
        jobs_max=quotas.jobs_max,
        schedules_max=quotas.schedules_max,
        submissions_max=quotas.submissions_max,
        bytes_max=quotas.bytes_max,
    )
    if (limit := tables.limits.tenants.get(name)) is not None:
        record = replace(record, running_max=limit.concurrency, weight=limit.weight)
    if (key := tables.payload_keys.find(name)) is not None:
        record = replace(record, is_encrypted=key.is_used, box=key.box, box_made_ms=key.made_ms)
    return record
