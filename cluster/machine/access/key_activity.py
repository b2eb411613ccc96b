"""The last use of each API key, and the digests of keys that were revoked.

Each cell keeps these tables by itself. They are no part of the directory, so a change clears no
cache of principals.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.base.reducer_registry import KeyedTable, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage
from cluster.machine.command_results import DONE, Result

if TYPE_CHECKING:
    from cluster.machine.access.api_keys import Key, Keys
    from cluster.machine.effects import Effects
    from cluster.machine.state import State

REVOKED_MAX = 10_000
REVOKED_SHARE = 100
REVOKED_RETENTION_MS = 30 * 86_400_000
ADDRESS_CHARACTERS_MAX = 64


class KeyUse(Struct, array_like=True, frozen=True, gc=False):
    """A request that presented the key `id`."""

    id: Annotated[str, Meta(min_length=1, max_length=40)]
    at_ms: Ms
    address: Annotated[str, Meta(max_length=ADDRESS_CHARACTERS_MAX)]


class LastUse(Struct, array_like=True, frozen=True, gc=False):
    id: str
    at_ms: Ms
    address: str
    stored_ms: Ms


class RevokedKey(Struct, array_like=True, frozen=True, gc=False):
    """What remains of a revoked key. `digests` are those of its secret and its previous secret."""

    id: str
    digests: tuple[bytes, ...]
    name: str
    tenant: str
    revoked_ms: Ms


class StoreKeyUses(Struct, array_like=True, frozen=True, gc=False, tag=471):
    """Store the last uses of keys. Unknown keys and older uses are ignored."""

    uses: tuple[KeyUse, ...]


class LastUses(KeyedTable[str, LastUse]):
    """The table of last uses, by the key's id. Each write also drops the rows of deleted keys."""

    section = "key_uses"
    row = LastUse
    timestamp_fields = ("at_ms", "stored_ms")

    def find(self, key_id: str) -> LastUse | None:
        return self._rows.get(key_id)

    def put(self, row: LastUse) -> None:
        self._rows[row.id] = row

    def drop_deleted_keys(self, keys: Keys) -> None:
        for key_id in [each for each in self._rows if keys.find(each) is None]:
            del self._rows[key_id]


class RevokedKeys(KeyedTable[str, RevokedKey]):
    """The table of revoked keys, oldest first."""

    section = "revoked_keys"
    row = RevokedKey
    timestamp_fields = ("revoked_ms",)

    def __init__(self) -> None:
        super().__init__()
        self.usage = TenantUsage()

    def find(self, key_id: str, now_ms: int) -> RevokedKey | None:
        row = self._rows.get(key_id)
        return row if row is not None and now_ms < row.revoked_ms + REVOKED_RETENTION_MS else None

    def put(self, row: RevokedKey) -> None:
        if row.id not in self._rows:
            self.usage.add(row.tenant)
        self._rows[row.id] = row

    def drop(self, key_id: str) -> None:
        if (row := self._rows.pop(key_id, None)) is not None:
            self.usage.add(row.tenant, -1)

    def drop_outdated(self, now_ms: int) -> None:
        while self._rows and self.find(oldest := next(iter(self._rows)), now_ms) is None:
            self.drop(oldest)

    def drop_tenant(self, tenant: str) -> None:
        if tenant in self.usage.by_owner:
            for key_id in [row.id for row in self._rows.values() if row.tenant == tenant]:
                self.drop(key_id)

    def make_room(self, tenancy: Tenancy, tenant: str) -> bool:
        """Return whether there is room for a row. A full table drops the tenant's oldest one."""
        if self.usage.has_room(tenancy, tenant, 1, limit=REVOKED_MAX, share=REVOKED_SHARE):
            return True
        oldest = next((row for row in self._rows.values() if row.tenant == tenant), None)
        if oldest is not None:
            self.drop(oldest.id)
        return oldest is not None


def remember_revoked(state: State, key: Key) -> None:
    """Keep the digests of a key that has just been dropped, so that nodes recognise its secret."""
    is_ended_session = key.is_session and 0 < key.expires_ms <= state.now_ms
    is_long_expired = 0 < key.expires_ms <= state.now_ms - REVOKED_RETENTION_MS
    if state.level < LEVEL_17 or is_ended_session or is_long_expired:
        return
    if key.tenant and key.tenant not in state.tenant_names():
        return  # The tenant was deleted.
    table = state.tables[RevokedKeys]
    table.drop(key.id)  # A restore of `home` can bring a revoked key back.
    table.drop_outdated(state.now_ms)
    if table.make_room(state, key.tenant):
        digests = tuple(filter(None, (key.digest, key.old_digest)))
        table.put(RevokedKey(key.id, digests, key.name, key.tenant, state.now_ms))


@reduces(StoreKeyUses)
def store_key_uses(state: State, command: StoreKeyUses, effects: Effects) -> Result:
    table = state.tables[LastUses]
    for use in command.uses:
        old = table.find(use.id)
        if old is None or old.at_ms < use.at_ms:
            table.put(LastUse(use.id, use.at_ms, use.address, state.now_ms))
    table.drop_deleted_keys(state.tables.keys)
    state.tables[RevokedKeys].drop_outdated(state.now_ms)
    return DONE


KEY_USE_TYPE = ResourceType(
    name="key use",
    level=LEVEL_17,
    counts_as="definitions",
    tables=(LastUses, RevokedKeys),
    commands=(StoreKeyUses,),
)


@tenant_deletion(KEY_USE_TYPE)
def _delete_key_use_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """The tenant's keys are gone by now, because their resource type comes first."""
    state.tables[LastUses].drop_deleted_keys(state.tables.keys)
    state.tables[RevokedKeys].drop_tenant(tenant)
    yield
