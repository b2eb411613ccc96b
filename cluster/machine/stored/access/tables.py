"""The tables of API keys, secrets and single sign-on."""

from collections.abc import Iterable, Iterator
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.base.tenant_row_quotas import Tenancy, TenantUsage
from cluster.machine.stored.access.rows import (
    Binding,
    Key,
    LastUse,
    Opening,
    RevokedKey,
    Secret,
    SignOn,
)

EXPIRED_KEY_RETENTION_MS = 30 * 86_400_000  # so that an error can say that the key has expired
EXPIRED_SESSION_RETENTION_MS = (
    3_600_000  # shorter, because there may be thousands of sessions a day
)

REVOKED_MAX = 10_000
REVOKED_SHARE = 100
REVOKED_RETENTION_MS = 30 * 86_400_000


class Keys(KeyedTable[str, Key]):
    """The table of API keys. To invalidate caches, `cache_token` is replaced on every change of a
    key, a tenant's record, a cell or a placement."""

    section = "keys"
    row = Key
    # An expiry is a calendar date, so a clock setback leaves it alone.
    timestamp_fields = ("created_ms",)

    def __init__(self) -> None:
        super().__init__()
        self.cache_token = object()
        self.usage = TenantUsage()
        self.tenants: dict[str, int] = {}  # the number of keys of each tenant that has any
        self.limited: set[str] = set()  # the ids of the keys of tenants, and of those with queues
        self.all_tenants: set[str] | None = None  # the cache of `tenant_names`

    def mark_changed(self) -> None:
        self.cache_token = object()
        self.all_tenants = None

    def find(self, key_id: str) -> Key | None:
        return self._rows.get(key_id)

    def put(self, row: Key) -> None:
        if row.id not in self._rows:
            self._count(row.tenant, 1)
        self._rows[row.id] = row
        (self.limited.add if row.queues else self.limited.discard)(row.id)
        self.mark_changed()

    def drop(self, key_id: str) -> None:
        self._count(self._rows.pop(key_id).tenant, -1)
        self.limited.discard(key_id)
        self.mark_changed()

    def _count(self, tenant: str, change: int) -> None:
        self.usage.add(tenant, change)
        if tenant and tenant in self.usage.by_owner:
            self.tenants[tenant] = self.usage.by_owner[tenant]
        else:
            self.tenants.pop(tenant, None)

    def forget_expired(self, now_ms: int) -> None:
        """Drop the keys whose retention period after expiry has passed."""
        for row in list(self._rows.values()):
            retention_ms = (
                EXPIRED_SESSION_RETENTION_MS if row.is_session else EXPIRED_KEY_RETENTION_MS
            )
            if row.expires_ms and row.expires_ms + retention_ms <= now_ms:
                self.drop(row.id)

    def evict_sessions(self, new: Key, sessions_max: int, level: int) -> None:
        """Delete the oldest single sign-on session keys of the new key's owner, so that the owner
        has no more than `sessions_max` sessions."""
        sessions = [
            row
            for row in self._rows.values()
            if row.is_session and (row.name, row.tenant) == (new.name, new.tenant)
        ]
        excess = len(sessions) - sessions_max + 1
        # Below level 12, a negative excess counts from the end, which keeps only ten sessions.
        for row in sessions[: max(excess, 0) if level >= LEVEL_12 else excess]:
            self.drop(row.id)

    def is_last_admin(self, key_id: str) -> bool:
        """Return whether this is the only cluster-wide admin key that does not expire."""
        lasting = [row.id for row in self._rows.values() if row.is_lasting_admin]
        return lasting == [key_id]

    def check(self) -> None:
        assert all(row.id == key_id for key_id, row in self._rows.items()), "a key has a wrong id"
        assert not self._rows or any(row.is_lasting_admin for row in self._rows.values()), (
            "no admin key without expiry is left"
        )


class Openings:
    """The table that holds one `Opening` while access control is on, and none while it is off."""

    section = "access"
    row = Opening

    def __init__(self) -> None:
        self.opening: Opening | None = None

    def __len__(self) -> int:
        return 0 if self.opening is None else 1

    def rows(self) -> Iterator[Opening]:
        return iter(()) if self.opening is None else iter((self.opening,))

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence([*self.rows()])

    def load(self, rows: Iterable[Any]) -> None:
        self.opening = next(iter(rows), None)

    def set_back(self, shift: ClockCorrection) -> None:
        row = self.opening
        if row is not None:
            grace_until_ms = shift.correct_due(row.grace_until_ms, row.since_ms)
            self.opening = replace(
                row, since_ms=shift.correct_past(row.since_ms), grace_until_ms=grace_until_ms
            )

    def check(self) -> None:
        """Do nothing: a single row has no invariants to check."""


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


class SignOns(KeyedTable[str, SignOn]):
    """The table of sign-on configurations, by name."""

    section = "sign_ons"
    row = SignOn

    def find(self, name: str) -> SignOn | None:
        return self._rows.get(name)

    def put(self, row: SignOn) -> None:
        self._rows[row.name] = row

    def drop(self, name: str) -> None:
        del self._rows[name]

    def drop_grants(self, tenant: str) -> None:
        for row in [*self.rows()]:
            grants = tuple(grant for grant in row.grants if grant.tenant != tenant)
            self.put(replace(row, grants=grants))

    def check(self) -> None:
        assert all(row.issuer for row in self._rows.values()), "a sign-on without an issuer"


class Secrets(NamedTable[Secret]):
    """The table of secrets, by name."""

    section = "secrets"
    row = Secret
    rows_max, rows_share = 10_000, 100

    def check(self) -> None:
        assert all(row.box for row in self.rows()), "a secret without a value"


class SecretBindings(NamedTable[Binding]):
    """The table of the tasks that may use each secret. Invariant: every row belongs to a secret, so
    the limits of `Secrets` bound this table too."""

    section = "secret_bindings"
    row = Binding
    rows_max = Secrets.rows_max
    timestamp_fields = ()
