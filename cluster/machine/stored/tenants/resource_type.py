"""Declares the tables and commands of tenants and their data keys."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_14
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.tenants.commands import (
    CopyTenants,
    DropTenant,
    SetPayloadKey,
    SetQuotas,
)
from cluster.machine.stored.tenants.tables import (
    TOO_MANY_TENANTS,
    PayloadKeys,
    TenantRecords,
    Tenants,
)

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

PAYLOAD_KEY_TYPE = ResourceType(
    name="payload key",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(PayloadKeys,),
    audited={SetPayloadKey: "encrypt"},
    tenants=("payload key of",),
    refusals={Rejected.FULL: ("conflict", TOO_MANY_TENANTS)},
)
