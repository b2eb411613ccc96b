"""Stores the data keys of tenants whose payloads are encrypted.

The state machine stores them wrapped. The key that unwraps them exists only in the nodes'
settings.
"""

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.effects import Effects
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.tenants.records import (
    has_room_for_tenant,
    record_settings,
    tenants_max,
)
from cluster.machine.state import State
from cluster.machine.stored.tenants.commands import SetPayloadKey
from cluster.machine.stored.tenants.rows import PayloadKey
from cluster.machine.stored.tenants.tables import PayloadKeys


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
