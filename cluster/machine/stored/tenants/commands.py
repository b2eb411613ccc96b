"""The commands for tenants and their data keys."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.stored.tenants.rows import BOX_BYTES_MAX, Box, Tenant, TenantRecord
from quorate.wire.api_keys import TenantName


class SetQuotas(Struct, array_like=True, frozen=True, gc=False, tag=72):
    tenant: Tenant


class DropTenant(Struct, array_like=True, frozen=True, gc=False, tag=91):
    """Delete a tenant's API keys, quotas, secrets, settings and payload key."""

    tenant: TenantName


class CopyTenants(Struct, array_like=True, frozen=True, gc=False, tag=395):
    """Store those of another cell's records that are newer than this cell's."""

    records: tuple[TenantRecord, ...]


class SetPayloadKey(Struct, array_like=True, frozen=True, gc=False, tag=90):
    """Store a tenant's wrapped data key if the stored one equals `expected` (empty: no key). This
    compare-and-set keeps a key that has just come into use from being replaced."""

    tenant: TenantName
    box: Annotated[bytes, Meta(min_length=1, max_length=BOX_BYTES_MAX)]
    is_used: bool = True
    expected: Box = b""
