"""The data keys of tenants whose payloads are encrypted.

The state machine stores them wrapped. The key that unwraps them exists only in the nodes'
settings.
"""

import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct

from cluster.machine.access.role_types import TenantName
from cluster.machine.access.tenant_records import (
    BOX_BYTES_MAX,
    TOO_MANY_TENANTS,
    Box,
    has_room_for_tenant,
    record_settings,
    tenants_max,
)
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_12
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State


class PayloadKey(Struct, array_like=True, frozen=True, gc=False):
    """A tenant's data key. `box` is the wrapped key, and is empty once the tenant is deleted. If
    `is_used` is false, the key only decrypts existing data."""

    tenant: TenantName
    box: Box
    is_used: bool = True
    made_ms: Ms = 0


class SetPayloadKey(Struct, array_like=True, frozen=True, gc=False, tag=90):
    """Store a tenant's wrapped data key if the stored one equals `expected` (empty: no key). This
    compare-and-set keeps a key that has just come into use from being replaced."""

    tenant: TenantName
    box: Annotated[bytes, Meta(min_length=1, max_length=BOX_BYTES_MAX)]
    is_used: bool = True
    expected: Box = b""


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


@reduces(SetPayloadKey)
def set_payload_key(state: State, command: SetPayloadKey, effects: Effects) -> Result:
    table = state.tables[PayloadKeys]
    row = table.find(command.tenant)
    if command.expected != (row.box if row is not None else b""):
        return Rejected.CONFLICT
    if row is None and len(table) >= tenants_max(state):
        # The empty rows of deleted tenants do not count against the limit.
        live_keys = sum([bool(each.box) for each in table.rows()])
        if state.level < LEVEL_12 or live_keys >= tenants_max(state):
            return Rejected.FULL
    if not has_room_for_tenant(state, command.tenant):
        return Rejected.FULL
    made_ms = state.now_ms if row is None else row.made_ms
    table.put(PayloadKey(command.tenant, command.box, command.is_used, made_ms))
    record_settings(state, command.tenant)
    return DONE


PAYLOAD_KEY_TYPE = ResourceType(
    name="payload key",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(PayloadKeys,),
    audited={SetPayloadKey: "encrypt"},
    tenants=("payload key of",),
    refusals={Rejected.FULL: ("conflict", TOO_MANY_TENANTS)},
)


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
