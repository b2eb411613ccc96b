"""Records the last use of each API key, and the digests of keys that were revoked.

Each cell keeps these tables by itself. They are no part of the directory, so a change clears no
cache of principals.
"""

from cluster.machine.base.command_results import DONE, Result
from cluster.machine.base.feature_levels import LEVEL_17
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.access.commands import StoreKeyUses
from cluster.machine.stored.access.rows import Key, LastUse, RevokedKey
from cluster.machine.stored.access.tables import REVOKED_RETENTION_MS, LastUses, RevokedKeys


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
