"""The quotas of tenants, and the commands that copy and delete tenants.

A tenant has a row here only if it has a quota. `tenant_records` says which tenants exist.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from cluster.machine.access.role_types import TenantName
from cluster.machine.access.tenant_records import (
    TOO_MANY_TENANTS,
    TenantRecord,
    TenantRecords,
    has_room_for_tenant,
    record_settings,
    tenants_max,
)
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_12, LEVEL_14
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType, all_but_name
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


class Tenant(Struct, array_like=True, frozen=True, gc=False):
    """The quotas of a tenant. 0 means that the quota is not set."""

    name: TenantName
    jobs_max: Count = 0  # pending jobs
    schedules_max: Count = 0
    submissions_max: Count = 0  # requests per minute and key; 0 uses the default limit
    bytes_max: Count = 0  # submitted bytes per minute

    @property
    def is_default(self) -> bool:
        return not any((self.jobs_max, self.schedules_max, self.submissions_max, self.bytes_max))


class SetQuotas(Struct, array_like=True, frozen=True, gc=False, tag=72):
    tenant: Tenant


class DropTenant(Struct, array_like=True, frozen=True, gc=False, tag=91):
    """Delete a tenant's API keys, quotas, secrets, settings and payload key."""

    tenant: TenantName


class CopyTenants(Struct, array_like=True, frozen=True, gc=False, tag=395):
    """Store those of another cell's records that are newer than this cell's."""

    records: tuple[TenantRecord, ...]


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


@reduces(SetQuotas)
def set_quotas(state: State, command: SetQuotas, effects: Effects) -> Result:
    table = state.tables.tenants
    needs_row = not command.tenant.is_default or state.level < LEVEL_12
    if (
        needs_row
        and len(table) >= tenants_max(state)
        and table.find(command.tenant.name).is_default
    ):
        return Rejected.FULL
    if not has_room_for_tenant(state, command.tenant.name):
        return Rejected.FULL
    table.put(command.tenant)
    record_settings(state, command.tenant.name)
    return DONE


TENANT_TYPE = ResourceType(
    name="tenant",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(Tenants, TenantRecords),
    commands=(CopyTenants,),
    later={LEVEL_14: (TenantRecords, CopyTenants)},
    audited={SetQuotas: "change", DropTenant: "delete"},
    tenants=("tenant",),
    refusals={Rejected.FULL: ("conflict", TOO_MANY_TENANTS)},
)


@audit_view(TENANT_TYPE)
def _describe_tenant(state: State, command: SetQuotas | DropTenant) -> tuple[str, Any]:
    tables = state.tables
    if isinstance(command, SetQuotas):
        row = tables.tenants.find(command.tenant.name)
        return f"tenant {row.name}", None if row.is_default else all_but_name(row)
    keys = [row.id for row in tables.keys.rows() if row.tenant == command.tenant]
    payload_key = tables.payload_keys.find(command.tenant)
    is_encrypted = payload_key is not None and bool(payload_key.box)
    details = {"keys": keys, "encrypted": is_encrypted} if keys or is_encrypted else None
    return f"tenant {command.tenant}", details


@tenant_deletion(TENANT_TYPE)
def _delete_tenant_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    state.tables.tenants.drop(tenant)
    yield
