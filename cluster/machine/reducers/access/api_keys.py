"""Adds, rotates and revokes API keys. Until the first key exists, access control is off."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_18
from cluster.machine.effects import Effects
from cluster.machine.reducers.access.key_activity import remember_revoked
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.tenants.records import create_tenant, has_room_for_tenant, tenants_max
from cluster.machine.state import State
from cluster.machine.stored.access.commands import (
    AddKey,
    EndGrace,
    OpenAccess,
    RevokeKey,
    RotateKey,
)
from cluster.machine.stored.access.rows import KEYS_MAX, KEYS_SHARE, Opening
from cluster.machine.stored.access.tables import RevokedKeys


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
