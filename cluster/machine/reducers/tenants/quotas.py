"""Applies the command that sets a tenant's quotas."""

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
from cluster.machine.stored.tenants.commands import SetQuotas


@reduces(SetQuotas)
def set_quotas(state: State, command: SetQuotas, effects: Effects) -> Result:
    table = state.tables.tenants
    needs_row = not command.tenant.is_default or state.level < LEVEL_12
    if (
        needs_row
        and len(table) >= tenants_max(state)
        and table.find(command.tenant.name).is_default
    ):
        return Rejected.FULL
    if not has_room_for_tenant(state, command.tenant.name):
        return Rejected.FULL
    table.put(command.tenant)
    record_settings(state, command.tenant.name)
    return DONE
