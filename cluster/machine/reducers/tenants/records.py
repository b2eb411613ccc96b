"""Creates, updates and deletes the record of each tenant."""

from collections.abc import Collection

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14
from cluster.machine.state import State
from cluster.machine.stored.tenants.rows import TENANTS_MAX, TenantRecord
from cluster.machine.stored.tenants.tables import (
    NO_TENANT,
    TENANTS_MAX_BEFORE_ISOLATION,
    next_version,
)

UPGRADED_VERSION = 2  # Above a record without settings, and below every later change.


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
