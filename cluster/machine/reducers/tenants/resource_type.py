"""The audit views of tenants and their data keys, and their deletion with a tenant."""

import zlib
from collections.abc import Iterator
from typing import Any

from cluster.machine.base.resource_type import all_but_name
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import audit_view, tenant_deletion
from cluster.machine.state import State
from cluster.machine.stored.tenants.commands import DropTenant, SetPayloadKey, SetQuotas
from cluster.machine.stored.tenants.resource_type import PAYLOAD_KEY_TYPE, TENANT_TYPE
from cluster.machine.stored.tenants.tables import PayloadKeys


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


@audit_view(PAYLOAD_KEY_TYPE)
def _describe_payload_key(state: State, command: SetPayloadKey) -> tuple[str, Any]:
    row = state.tables[PayloadKeys].find(command.tenant)
    details = row and {
        "used": row.is_used,
        "made_ms": row.made_ms,
        "box_crc32": zlib.crc32(row.box),
    }
    return f"payload key of {command.tenant}", details


@tenant_deletion(PAYLOAD_KEY_TYPE)
def _delete_payload_key_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    state.tables[PayloadKeys].forget(tenant)
    yield
