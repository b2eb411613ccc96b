"""Stores notification channels, with the delivery status of each."""

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.alerts.views import escalations
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import NoteDelivery, SetChannel
from cluster.machine.stored.alerts.tables import Channels


@reduces(SetChannel)
def set_channel(state: State, command: SetChannel, effects: Effects) -> Result:
    table, name = state.tables.channels, command.name
    if command.channel is not None:
        if not table.has_room(state, name):
            return Rejected.FULL
        table.put(replace(command.channel, name=name, changed_ms=state.now_ms))
        return DONE
    if any(name in alert.notify for alert in state.tables.alerts.rows()):
        return Rejected.IN_USE
    if any(name in escalation.notify for escalation in escalations(state).rows()):
        return Rejected.IN_USE
    if table.find(name) is not None:
        table.drop(name)
    return DONE


@reduces(NoteDelivery)
def note_delivery(state: State, command: NoteDelivery, effects: Effects) -> Result:
    table = state.tables.channels
    row = table.find(command.channel)
    if row is not None and row.changed_ms == command.changed_ms:
        now_ms, error = max(state.now_ms, 1), command.error
        broken_ms = (row.broken_ms or now_ms) if error else 0
        table.put(replace(row, tried_ms=now_ms, broken_ms=broken_ms, error=error))
    return DONE


def channels(state: State) -> Channels:
    return state.tables.channels
