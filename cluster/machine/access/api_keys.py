"""The rows, commands and tables of API keys. Until the first key exists, access control is off.

Only the hash of a key is stored. The API authorises requests by reading these rows.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.access.key_activity import RevokedKeys, remember_revoked
from cluster.machine.access.role_types import Role
from cluster.machine.access.tenant_records import (
    TOO_MANY_TENANTS,
    create_tenant,
    has_room_for_tenant,
    tenants_max,
)
from cluster.machine.base.feature_levels import LEVEL_6, LEVEL_12, LEVEL_16, LEVEL_18
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces, tenant_deletion
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Ms
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence
from cluster.machine.base.tenant_row_quotas import TenantUsage, table_full_message
from cluster.machine.command_results import DONE, Rejected, Result

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

KEYS_MAX, KEYS_SHARE = 10_000, 100
EXPIRED_KEY_RETENTION_MS = 30 * 86_400_000  # so that an error can say that the key has expired
EXPIRED_SESSION_RETENTION_MS = (
    3_600_000  # shorter, because there may be thousands of sessions a day
)
SESSIONS_MAX = 20  # per person or program; a further session ends the oldest

KeyId = Annotated[str, Meta(min_length=1, max_length=40)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]


class Key(Struct, array_like=True, frozen=True, gc=False):
    """An API key. `digest` is the SHA-256 of its secret.

    After a rotation, the previous secret is valid until `old_until_ms`. Empty `queues` allows all
    queues. An empty `tenant` is the default tenant, whose keys see the whole cluster.
    """

    id: KeyId
    digest: Digest
    role: Role
    name: str = ""
    queues: tuple[str, ...] = ()
    sees_payloads: bool = False
    expires_ms: Ms = 0
    created_ms: Ms = 0
    made_by: str = ""  # the id of the key that created this one
    old_digest: bytes = b""
    old_until_ms: Ms = 0
    tenant: Annotated[str, Meta(pattern=r"^([a-z0-9][a-z0-9_-]{0,39})?$")] = ""
    is_session: bool = False  # issued in exchange for a single sign-on token
    may_answer: bool = False  # It may answer questions, whatever its role.

    @property
    def is_lasting_admin(self) -> bool:
        return self.role == "admin" and not (self.expires_ms or self.tenant)


class Opening(Struct, array_like=True, frozen=True, gc=False):
    """The record that access control has been enabled since `since_ms`.

    Up to level 17, workers without a key could take jobs until `grace_until_ms`. Nodes authenticate
    each other with `node_secret`. `added_once` has the ids of the keys that `AddKey.is_once` must
    not add again.
    """

    since_ms: Ms
    grace_until_ms: Ms
    node_secret: bytes
    added_once: tuple[str, ...] = ()


class OpenAccess(Struct, array_like=True, frozen=True, gc=False, tag=65):
    """Enable access control and store the first key. This can be done only once."""

    key: Key
    node_secret: bytes
    grace_until_ms: Ms = 0


class AddKey(Struct, array_like=True, frozen=True, gc=False, tag=66):
    """Store a key. With `is_once`, the key's id is recorded for good, and a key that the cluster
    has or has had is left as it is."""

    key: Key
    sessions_max: Annotated[int, Meta(ge=1, le=KEYS_MAX)] = SESSIONS_MAX
    is_once: bool = False


class RotateKey(Struct, array_like=True, frozen=True, gc=False, tag=67):
    """Give a key a new secret. The previous secret stays valid until `old_until_ms`."""

    id: KeyId
    digest: Digest
    old_until_ms: Ms


class RevokeKey(Struct, array_like=True, frozen=True, gc=False, tag=68):
    id: KeyId


class EndGrace(Struct, array_like=True, frozen=True, gc=False, tag=69):
    """End the grace period, so that every request needs a key from now on."""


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


@reduces(OpenAccess)
def open_access(state: State, command: OpenAccess, effects: Effects) -> Result:
    tables = state.tables
    if tables.access.opening is not None:
        return Rejected.CONFLICT
    if not command.key.is_lasting_admin:
        return Rejected.LAST_ADMIN
    tables.access.opening = Opening(state.now_ms, command.grace_until_ms, command.node_secret)
    tables.keys.put(replace(command.key, created_ms=state.now_ms))
    return DONE


def has_had_key(state: State, key_id: str) -> bool:
    """Return whether the cluster has a key with this id, or remembers that it had one."""
    opening = state.tables.access.opening
    return (
        state.tables.keys.find(key_id) is not None
        or state.tables[RevokedKeys].find(key_id, state.now_ms) is not None
        or (opening is not None and key_id in opening.added_once)
    )


@reduces(AddKey)
def add_key(state: State, command: AddKey, effects: Effects) -> Result:
    opening, key_id = state.tables.access.opening, command.key.id
    if opening is None:
        return Rejected.UNKNOWN_KEY
    if not command.is_once or state.level < LEVEL_18:
        return _store_key(state, command)
    if key_id in opening.added_once:
        return Rejected.CONFLICT
    if len(opening.added_once) >= KEYS_MAX:
        return Rejected.FULL
    result = DONE if has_had_key(state, key_id) else _store_key(state, command)
    if not isinstance(result, Rejected):
        state.tables.access.opening = replace(opening, added_once=(*opening.added_once, key_id))
    return result


def _store_key(state: State, command: AddKey) -> Result:
    keys = state.tables.keys
    if keys.find(command.key.id) is not None:
        return Rejected.CONFLICT
    keys.forget_expired(state.now_ms)
    if command.key.is_session:
        keys.evict_sessions(command.key, command.sessions_max, state.level)
    tenant = command.key.tenant
    if not has_room_for_tenant(state, tenant):
        return Rejected.TOO_MANY
    if tenant and tenant not in keys.tenants and state.level >= LEVEL_12:
        if len(keys.tenants) >= tenants_max(state):
            return Rejected.TOO_MANY
    elif not keys.usage.has_room(state, tenant, 1, limit=KEYS_MAX, share=KEYS_SHARE):
        return Rejected.FULL
    keys.put(replace(command.key, created_ms=state.now_ms))
    create_tenant(state, tenant)
    return DONE


@reduces(RotateKey)
def rotate_key(state: State, command: RotateKey, effects: Effects) -> Result:
    row = state.tables.keys.find(command.id)
    if row is None:
        return Rejected.UNKNOWN_KEY
    state.tables.keys.put(
        replace(
            row,
            digest=command.digest,
            old_digest=row.digest,
            old_until_ms=command.old_until_ms,
        )
    )
    return DONE


@reduces(RevokeKey)
def revoke_key(state: State, command: RevokeKey, effects: Effects) -> Result:
    keys = state.tables.keys
    row = keys.find(command.id)
    if row is None:
        return Rejected.UNKNOWN_KEY
    if keys.is_last_admin(command.id):
        return Rejected.LAST_ADMIN
    keys.drop(command.id)
    remember_revoked(state, row)
    return DONE


@reduces(EndGrace)
def end_grace(state: State, command: EndGrace, effects: Effects) -> Result:
    opening = state.tables.access.opening
    if opening is None:
        return Rejected.UNKNOWN_KEY
    state.tables.access.opening = replace(
        opening, grace_until_ms=min(opening.grace_until_ms, state.now_ms)
    )
    return DONE


KEY_TYPE = ResourceType(
    name="key",
    level=LEVEL_6,
    counts_as="definitions",
    tables=(Openings, Keys),
    later={
        LEVEL_16: ("AddKey.sessions_max",),
        LEVEL_18: ("AddKey.is_once", "Opening.added_once", "Key.may_answer"),
    },
    audited={
        OpenAccess: "ask for keys",
        AddKey: "create",
        RotateKey: "rotate",
        RevokeKey: "revoke",
    },
    refusals={
        Rejected.UNKNOWN_KEY: ("unknown_key", "no key has this id"),
        Rejected.FULL: (
            "conflict",
            table_full_message("keys", KEYS_MAX, KEYS_SHARE, "Revoke one first."),
        ),
        Rejected.TOO_MANY: ("conflict", TOO_MANY_TENANTS),
        Rejected.LAST_ADMIN: (
            "conflict",
            "the cluster needs an admin key that does not expire, or nobody could make "
            "keys any more; first create another key with the role admin and no expiry",
        ),
    },
)


@audit_view(KEY_TYPE)
def _describe_key(state: State, command: Any) -> tuple[str, Any]:
    key_id = command.id if isinstance(command, RotateKey | RevokeKey) else command.key.id
    row = state.tables.keys.find(key_id)
    return f"key {key_id}", row and {
        "name": row.name,
        "role": row.role,
        "tenant": row.tenant,
        "queues": row.queues,
        "payloads": row.sees_payloads,
        "expires_ms": row.expires_ms,
        "old_until_ms": row.old_until_ms,
        **({"answers": True} if row.may_answer else {}),
    }


@tenant_deletion(KEY_TYPE)
def _delete_key_rows(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    keys = state.tables.keys
    for key_id in [row.id for row in keys.rows() if row.tenant == tenant]:
        keys.drop(key_id)
        yield
